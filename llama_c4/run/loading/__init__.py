"""Load a trained or pretrained model, with its tokenizer and evaluation data."""
