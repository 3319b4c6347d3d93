"""Attention, linear, normalization and cross-entropy kernels for training."""
