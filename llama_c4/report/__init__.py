"""Render run folders as an HTML report, figures and a Markdown study card."""
