"""Sequential tests of changes against a baseline (`llama-c4 trial`)."""
