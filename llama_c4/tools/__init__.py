"""Programs that measure and test the library. Training does not depend on them."""
