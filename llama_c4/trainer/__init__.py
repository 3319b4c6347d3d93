"""The training loop and its engines: synchronous, decentralized and full-batch."""
