"""Define and draw figures with matplotlib."""
