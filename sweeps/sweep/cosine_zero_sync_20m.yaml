# @package _global_
# Which recipe is best at 1x, 2x and 4x the budget with cosine decay to zero? 3 budgets x 8 x 3 x 3 seeds = 216 runs, 72
# per budget as published. With cosine_zero_packed4_20m and cosine_zero_packed8_20m, these are the published 1,188 runs.
# Published winners by budget (lr, beta2, loss): 0.01, 0.99, 3.5498; 0.01, 0.98, 3.4299; 0.01, 0.99, 3.3474.
defaults:
  - _zero_20m
  - _self_

hydra:
  sweeper:
    params:
      training.tokens_per_parameter: 20,40,80
      optim.lr: 0.004,0.005,0.006,0.007,0.008,0.009,0.01,0.011
      optim.beta2: 0.98,0.99,0.999
      runtime.seed: 42,43,44

preset:
  beta1: 0.9
lr_schedule:
  min_lr_ratio: 0
