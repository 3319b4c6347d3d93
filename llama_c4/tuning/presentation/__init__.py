"""Present a study's results as tables, figures, JSON and advice. Start with report.py."""
