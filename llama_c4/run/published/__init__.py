"""Export runs as datasets for publication, and import such runs and their weights."""
