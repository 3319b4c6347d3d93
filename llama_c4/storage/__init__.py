"""The files of a run folder: checkpoints and metrics."""
