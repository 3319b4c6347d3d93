"""Optimizers and their update rules, parameter groups, learning-rate schedules and gradient clipping."""
