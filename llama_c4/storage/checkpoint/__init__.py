"""Checkpoints and run folders: the file format, saving, resuming and Hugging Face export."""
