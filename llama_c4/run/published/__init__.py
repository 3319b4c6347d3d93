"""Export runs as datasets, and import published runs and weights."""
