"""Run the jobs of a Hydra multirun with the selected launcher."""
