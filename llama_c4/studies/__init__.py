"""Compare recipes across seeds: rankings, significance tests, hyperparameter optima and sequential tests.

A recipe is a configuration apart from its seeds. A study is a set of runs whose losses are comparable.
"""
