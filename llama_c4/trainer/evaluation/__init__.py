"""Validation loss on a fixed subset or the full split, sanity checks, and scoring and generation of text."""
