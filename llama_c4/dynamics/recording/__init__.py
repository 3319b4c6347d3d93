"""Record training dynamics while a run trains."""
