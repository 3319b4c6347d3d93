"""Sweeps, campaigns and their launchers, on this machine or on SLURM."""
