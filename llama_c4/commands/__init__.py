"""The command-line interface: `llama-c4` and `train.py`."""
