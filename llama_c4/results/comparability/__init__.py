"""Decide which recipes may be compared, and derive the effects of settings and the advice from those comparisons."""
