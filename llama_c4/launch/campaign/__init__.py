"""Campaigns: sequences of sweeps (stages) in which the best hyperparameters of a stage are promoted to the next."""
