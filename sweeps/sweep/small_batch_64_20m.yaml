# @package _global_
# small_batch_16_20m with 64 sequences: 210 runs. Published winner: lr 0.006, beta1 0.95, beta2 0.9999, loss 3.5654.
defaults:
  - _small_batch_20m
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.001,0.002,0.003,0.004,0.006,0.008
      optim.beta2: 0.98,0.99,0.999,0.9999,0.99999,0.999999,0.99773127

training:
  batch_tokens: 32768
  micro_batch_size: 16
lr_schedule:
  warmup_steps: 624
