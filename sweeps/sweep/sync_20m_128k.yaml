# @package _global_
# Which learning rate and beta2 are best for one 20M model at batch size 131,072? 8 x 3 x 3 seeds = 72 runs, as
# published. Published winner: lr 0.0056, beta2 0.98, loss 3.5587.
defaults:
  - override /model: 20m
  - override /lr_schedule: cosine_5pct

hydra:
  sweeper:
    params:
      optim.lr: 0.0014,0.0028,0.004,0.0056,0.008,0.0112,0.016,0.0224
      optim.beta2: 0.95,0.98,0.999
      runtime.seed: 42,43,44

preset:
  beta1: 0.9
training:
  batch_tokens: 131072
  micro_batch_size: 128
