"""Measurements of stored checkpoints: curvature, gradient noise and lm-eval tasks.

This package is optional: the core does not import it.
"""
