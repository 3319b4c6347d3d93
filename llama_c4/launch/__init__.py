"""Launch sweeps and multi-stage jobs on this machine or on SLURM."""
