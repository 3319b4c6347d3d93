"""Hydra needs this file to read the folder as `pkg://llama_c4.sweeps`."""
