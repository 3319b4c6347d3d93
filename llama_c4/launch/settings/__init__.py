"""Read, merge and validate launcher settings."""
