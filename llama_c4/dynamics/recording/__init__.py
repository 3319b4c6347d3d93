"""Record training dynamics during a run."""
