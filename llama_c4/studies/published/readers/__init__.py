"""Readers for run folders that other programs wrote: one module per format, chosen by `detect.read_foreign_run`."""
