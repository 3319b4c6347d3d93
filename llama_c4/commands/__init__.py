"""The command line: `llama-c4` and `train.py`."""
