# @package _global_
# small_batch_32_20m without clipping: 120 runs. Published winner: lr 0.003, beta1 0.98, beta2 0.999999, loss 3.5637.
defaults:
  - small_batch_32_20m
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.0005,0.001,0.002,0.003,0.004
      optim.beta1: 0.95,0.98,0.99,0.995
      optim.beta2: 0.99,0.999,0.9999,0.99999,0.999999,0.99886499

optim:
  grad_clip: null
