"""Sequential tests of changes (variants of a configuration) against a baseline, for `llama-c4 trial`."""
