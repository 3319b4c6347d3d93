# @package _global_
# Which recipe is best for batches of 16 sequences of 512 tokens? 6 x 5 x 7 = 210 runs. With _32, _64 and _128 (210
# each) and their _unclipped variants (120 each), these are the published 1,320 runs. The last beta2 has a half-life of
# ten million tokens. Published winner over three seeds: lr 0.002, beta1 0.99, beta2 0.9999, loss 3.5708.
defaults:
  - _small_batch_20m
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.00025,0.0005,0.001,0.002,0.003,0.004
      optim.beta2: 0.98,0.99,0.999,0.9999,0.99999,0.999999,0.99943234

training:
  batch_tokens: 8192
  micro_batch_size: 4
lr_schedule:
  warmup_steps: 2496
