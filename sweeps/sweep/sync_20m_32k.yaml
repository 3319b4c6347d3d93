# @package _global_
# Which learning rate and beta2 are best for one 20M model at batch size 32,768? 12 x 3 x 3 seeds = 108 runs. With
# packed4_20m_32k and packed8_20m_32k, these are the published 324 runs. Published winner: lr 0.0028, beta2 0.999, loss
# 3.5644.
defaults:
  - override /model: 20m
  - override /lr_schedule: cosine_5pct

hydra:
  sweeper:
    params:
      optim.lr: 0.0008,0.001,0.0012,0.0014,0.0016,0.0018,0.002,0.0022,0.0024,0.0026,0.0028,0.003
      optim.beta2: 0.95,0.98,0.999
      runtime.seed: 42,43,44

preset:
  beta1: 0.9
training:
  batch_tokens: 32768
  micro_batch_size: 32
