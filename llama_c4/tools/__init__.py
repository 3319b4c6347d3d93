"""Programs that measure the package: benchmarks, profiling, parity and physics checks.

This package is optional: the core does not import it.
"""
