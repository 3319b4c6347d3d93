"""Experiments on the empirical laws ("physics") of neural network training.

Some modules reproduce known training-dynamics results on tiny networks, using the same estimators as real runs. Others
analyze finished sweeps: seed variance, generalization, and the number of updates that full-batch training needs.
"""
