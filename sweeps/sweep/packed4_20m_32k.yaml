# @package _global_
# sync_20m_32k with four workers on a directed ring: 12 x 3 x 3 seeds = 108 runs. Published winner: lr 0.0048, beta2
# 0.999, loss 3.5878.
defaults:
  - override /model: 20m
  - override /topology: packed4_awc
  - override /lr_schedule: cosine_5pct

hydra:
  sweeper:
    params:
      optim.lr: 0.001,0.0012,0.0016,0.002,0.0024,0.0028,0.0032,0.0036,0.004,0.0044,0.0048,0.0052
      optim.beta2: 0.95,0.98,0.999
      runtime.seed: 42,43,44

preset:
  beta1: 0.9
topology:
  name: one_peer_ring
training:
  batch_tokens: 32768
  micro_batch_size: 8
