"""Reproductions of known training-dynamics results on tiny networks, using the same estimators as real runs."""
