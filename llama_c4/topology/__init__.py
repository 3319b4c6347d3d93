"""Communication topologies and gossip averaging for decentralized training."""
