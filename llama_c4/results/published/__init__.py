"""Formats of published runs: our layout for exporting runs as datasets, and readers for other programs' runs."""
