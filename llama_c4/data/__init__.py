"""The data pipeline: corpora, tokenization, the token cache and data loaders."""
