# Settings from the speedrun record: learning rate 0.023 for the matrices and 0.008 for AdamW.
defaults:
  - _matrix
  - _self_

lr: 0.023
momentum_start: 0.85
momentum_cooldown_start: null
momentum_cooldown_steps: null
rescaled_from: null
beta2: 0.9
adjust_lr: original
down_lr_ratio: 2.0
grad_clip: null
embedding:
  lr_ratio: 0.348
  beta1: 0.5
  beta2: 0.95
  eps: 1.0e-10
  weight_decay: 0.006
norms:
  lr_ratio: 0.348
  beta1: 0.9
  beta2: 0.99
  eps: 1.0e-10
