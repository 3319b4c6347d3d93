"""The files of a run: checkpoints, metrics and its entry in a study."""
