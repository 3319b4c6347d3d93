"""Post-hoc curvature and gradient noise measurements at a run's checkpoints (`llama-c4 analyse`)."""
