# @package _global_
# cosine_zero_sync_20m with eight workers and higher learning rates: 3 budgets x 10 x 3 x 2 x 3 seeds = 540 runs, 180
# per budget as published.
defaults:
  - cosine_zero_packed4_20m
  - override /topology: packed8_awc
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.005,0.006,0.007,0.008,0.009,0.01,0.011,0.012,0.013,0.014
