"""Campaigns: sequences of sweeps in which the best recipes of each stage are promoted to the next."""
