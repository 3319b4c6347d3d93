"""Data loaders: read shuffled batches from a token cache."""
