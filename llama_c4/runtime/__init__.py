"""Process-level setup: device, precision, threads, determinism, RNG state, signals, locks and atomic file writes."""
