# @package _global_
# small_batch_16_20m without clipping, on the published grid of 5 x 4 x 6 = 120 runs. Published winner: lr 0.002, beta1
# 0.99, beta2 0.9999, loss 3.5672.
defaults:
  - small_batch_16_20m
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.00025,0.0005,0.001,0.002,0.003
      optim.beta1: 0.95,0.98,0.99,0.995
      optim.beta2: 0.99,0.999,0.9999,0.99999,0.999999,0.99943234

optim:
  grad_clip: null
