"""Training dynamics: curvature, gradient noise, norms and the loss along updates.

The estimators are pure functions of weights, gradients and linear operators; `recording` applies them during training.
Vectors are flat, with one element per parameter ([D]), in the order of `flat_params.FlatLayout`. Sums are accumulated
in float64 regardless of the model's precision.
"""
