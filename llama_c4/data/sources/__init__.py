"""Corpora: C4, Hugging Face datasets, local text files, the embedded sample and synthetic tokens."""
