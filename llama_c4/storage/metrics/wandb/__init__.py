"""Log metrics to Weights & Biases (W&B)."""
