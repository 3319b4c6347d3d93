# @package _global_
# small_batch_64_20m without clipping: 120 runs. Published winner: lr 0.004, beta1 0.95, beta2 0.9999, loss 3.5694.
defaults:
  - small_batch_64_20m
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.001,0.002,0.003,0.004,0.006
      optim.beta1: 0.95,0.98,0.99,0.995
      optim.beta2: 0.99,0.999,0.9999,0.99999,0.999999,0.99773127

optim:
  grad_clip: null
