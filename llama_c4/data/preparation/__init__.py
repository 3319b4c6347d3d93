"""Build a token cache from a corpus (`llama-c4 prepare`)."""
