# The optimizer of recipe=modern. optim.lr is the spectral norm of a square matrix's update, at any width.
defaults:
  - muon
  - _self_

lr: 0.03
momentum: 0.9
weight_decay: 0.015
adjust_lr: original
embedding:
  lr_ratio: 0.15 # for a tied embedding, untuned; the groups of recipe=modern replace it
  beta1: 0.6
  beta2: 0.995
  weight_decay: 0.05
norms:
  beta1: 0.8
  beta2: 0.95
