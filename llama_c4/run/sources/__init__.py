"""Runs that start from a source: `training.init_from` (weights) and `training.branch_from` (a whole checkpoint)."""
