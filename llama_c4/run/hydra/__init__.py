"""Apply Hydra's job settings to a run: environment, logging, callbacks and `.hydra/`."""
