"""Start and run the other ranks of a data-parallel (multi-GPU) run."""
