"""The training loop and its engines: synchronous (data parallel), decentralized, and full-batch."""
