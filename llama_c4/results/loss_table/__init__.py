"""Read final losses from CSV, TSV, Markdown and JSON Lines tables."""
