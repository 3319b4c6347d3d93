"""Metric records and their sinks: JSONL, the console, W&B and TensorBoard."""
