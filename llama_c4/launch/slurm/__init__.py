"""The SLURM launcher, built on submitit."""
