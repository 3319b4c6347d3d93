"""Compose a config with Hydra: search path, defaults list, interpolation and derived values."""
