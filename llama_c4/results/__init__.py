"""Statistics, comparisons and reports of any runs, read from their folders.

Sweeps and campaigns rank their runs with this package, but a run from scratch does not import it. It needs no torch.
"""
