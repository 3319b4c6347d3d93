"""Build, train, resume, load and export a run."""
