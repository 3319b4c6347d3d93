# @package _global_
# cosine_zero_sync_20m with four workers: 3 budgets x 8 x 3 x 2 x 3 seeds = 432 runs, 144 per budget as published.
defaults:
  - _zero_20m
  - override /topology: packed4_awc
  - _self_

hydra:
  sweeper:
    params:
      training.tokens_per_parameter: 20,40,80
      optim.lr: 0.005,0.006,0.007,0.008,0.009,0.01,0.011,0.012
      optim.beta1: 0.9,0.95,0.974
      optim.beta2: 0.99,0.999
      runtime.seed: 42,43,44

lr_schedule:
  min_lr_ratio: 0
