"""Compare recipes across seeds: rankings, significance tests, hyperparameter optima, sequential tests and reports."""
