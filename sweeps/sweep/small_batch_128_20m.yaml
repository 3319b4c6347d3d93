# @package _global_
# small_batch_16_20m with 128 sequences: 210 runs. Published winner: lr 0.008, beta1 0.95, beta2 0.999, loss 3.5757.
defaults:
  - _small_batch_20m
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.002,0.003,0.004,0.006,0.008,0.012
      optim.beta2: 0.98,0.99,0.999,0.9999,0.99999,0.999999,0.99546769

training:
  batch_tokens: 65536
  micro_batch_size: 32
lr_schedule:
  warmup_steps: 312
