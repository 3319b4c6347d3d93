"""Decentralized training: communication graphs, gossip averaging and the engines of packed workers."""
