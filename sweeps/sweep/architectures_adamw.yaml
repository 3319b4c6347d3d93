# @package _global_
# `architectures` with AdamW, 5% warm-up and cosine decay.
defaults:
  - architectures
  - override /optim: adamw_b2_098
  - override /lr_schedule: cosine_5pct
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.002,0.004,0.008
