"""Compare recipes across seeds: rankings, significance tests, hyperparameter optima and sequential trials."""
