"""The training loop and its engines: synchronous (data parallel), packed (decentralized) and full-batch."""
