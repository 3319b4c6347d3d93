# @package _global_
# small_batch_16_20m with 32 sequences: 210 runs. Published winner: lr 0.004, beta1 0.98, beta2 0.999999, loss 3.5623.
defaults:
  - _small_batch_20m
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.0005,0.001,0.002,0.003,0.004,0.006
      optim.beta2: 0.98,0.99,0.999,0.9999,0.99999,0.999999,0.99886499

training:
  batch_tokens: 16384
  micro_batch_size: 8
lr_schedule:
  warmup_steps: 1248
