"""Compose, prepare and train. `llama_c4` exports the public functions, and the command line calls this package."""
