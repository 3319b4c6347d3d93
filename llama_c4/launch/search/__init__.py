"""Hyperparameter search with Hydra sweeper plugins such as Optuna."""
