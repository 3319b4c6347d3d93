"""Parse, explain, complete and generate Hydra overrides."""
