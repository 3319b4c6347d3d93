"""Downstream tasks through lm-evaluation-harness, the optional extra `tasks`."""
