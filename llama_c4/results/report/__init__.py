"""Render run folders as an HTML report, figures and a one-page Markdown summary (the card)."""
