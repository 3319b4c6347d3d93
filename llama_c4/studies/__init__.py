"""Compare configurations across seeds: rankings, significance tests, hyperparameter optima and sequential tests.

In names and output, `recipe` means a configuration apart from its seeds, and `seed_variance` means seed variance. A
study is a set of runs whose losses are comparable.
"""
