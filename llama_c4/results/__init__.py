"""Compare recipes across seeds: rankings, significance tests, hyperparameter optima, sequential tests and reports.

The studies of `llama-c4 tune` live in `launch/tune/`. This package analyzes any runs, including theirs.
"""
