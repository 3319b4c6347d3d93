"""Launch sweeps, campaigns and other jobs on this machine or on SLURM."""
