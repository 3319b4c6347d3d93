"""Readers for other programs' run folders: one module per format, chosen by `linked_folder.read_foreign_run`."""
