# @package _global_
# Which learning rate and beta2 are best for four awc workers at batch size 131,072? 6 x 4 x 3 seeds = 72 runs. The
# published 129 runs also include packed4_awc_20m_128k_low (3), _high (18) and _beta1 (36).
defaults:
  - override /model: 20m
  - override /topology: packed4_awc
  - override /lr_schedule: cosine_5pct

hydra:
  sweeper:
    params:
      optim.lr: 0.0024,0.0048,0.0056,0.008,0.0112,0.016
      optim.beta2: 0.95,0.98,0.99,0.999
      runtime.seed: 42,43,44

preset:
  beta1: 0.9
