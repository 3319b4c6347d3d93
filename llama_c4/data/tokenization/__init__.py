"""Load, train and run tokenizers."""
