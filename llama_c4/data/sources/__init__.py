"""Data sources and their file readers. The source of `data.name=NAME` is `SOURCE` in the module `NAME`."""
