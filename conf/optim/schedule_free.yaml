# Schedule-free AdamW (Defazio et al. 2024): weight averaging replaces the decay of the learning rate. Needs the extra
# `optimizers`. If a recipe, trainer or experiment selects another schedule, add lr_schedule=constant.
defaults:
  - custom
  - _self_
  - override /lr_schedule@_global_.lr_schedule: constant

_target_: schedulefree.AdamWScheduleFree
lr: ${preset.lr}
weight_decay: 0.1
betas: [0.9, 0.98]
