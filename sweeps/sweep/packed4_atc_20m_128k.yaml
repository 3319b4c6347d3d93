# @package _global_
# Which learning rate and beta2 are best for four atc workers? 6 x 4 x 3 seeds = 72 runs. Published winner: lr 0.0056,
# beta2 0.99, loss 3.5955.
defaults:
  - override /model: 20m
  - override /topology: packed4_atc
  - override /lr_schedule: cosine_5pct

hydra:
  sweeper:
    params:
      optim.lr: 0.0024,0.004,0.0056,0.008,0.0112,0.016
      optim.beta2: 0.95,0.98,0.99,0.999
      runtime.seed: 42,43,44

preset:
  beta1: 0.9
