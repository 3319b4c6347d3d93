"""The training loop and its engines: synchronous (data parallel), simulated decentralized, and full-batch."""
