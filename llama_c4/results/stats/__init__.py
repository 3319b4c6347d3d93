"""Statistics of final losses: variance estimates, significance tests, confidence intervals and power. No I/O."""
