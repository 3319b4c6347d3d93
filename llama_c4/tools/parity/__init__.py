"""Numerical parity checks between implementations of the same run on this machine (`llama-c4 parity`)."""
