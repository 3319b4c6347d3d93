"""The NanoGPT speedrun model (modded-nanogpt)."""
