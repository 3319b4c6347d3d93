"""Compare recipes across seeds: rankings, significance tests, hyperparameter optima, sequential tests and reports.

The studies of `llama-c4 tune` live in `tuning/`. This package analyzes any runs, including theirs.
"""
