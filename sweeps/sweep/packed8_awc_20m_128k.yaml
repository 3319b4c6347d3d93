# @package _global_
# Which learning rate, beta1 and beta2 are best for eight workers? 5 x 4 x 4 x 3 seeds = 240 runs, as published.
# Published winner: lr 0.0056, beta1 0.95, beta2 0.999, loss 3.6098, at the lowest learning rate and highest beta2 of
# the grid.
defaults:
  - override /model: 20m
  - override /topology: packed8_awc
  - override /lr_schedule: cosine_5pct

hydra:
  sweeper:
    params:
      optim.lr: 0.0056,0.008,0.01,0.0112,0.016
      optim.beta1: 0.9,0.925,0.95,0.975
      optim.beta2: 0.95,0.98,0.99,0.999
      runtime.seed: 42,43,44
