"""Time and memory benchmarks. Each interleaves llama_c4 with its baselines on the same machine."""
