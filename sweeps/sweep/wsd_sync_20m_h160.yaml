# @package _global_
# wsd_sync_20m_h20 with 160 targets per parameter and the remaining learning rates: 36 runs.
defaults:
  - wsd_sync_20m_h20
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.002,0.003

training:
  tokens_per_parameter: 160
