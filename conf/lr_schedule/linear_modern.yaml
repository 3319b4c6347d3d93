# The schedule of recipe=modern: a short warm-up, a constant phase, then linear decay.
defaults:
  - linear
  - _self_

warmup_steps: 8
decay_fraction: 0.55
min_lr_ratio: 0.05
