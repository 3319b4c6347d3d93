"""Formats of published runs: our dataset layout and readers for the run folders of other programs."""
