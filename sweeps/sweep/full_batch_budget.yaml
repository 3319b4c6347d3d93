# @package _global_
# How many updates does full-batch training need, and at which learning rate? Uses fresh data, to avoid memorization, at
# increasing batch sizes: 4 batch sizes x 2 lengths x 3 learning rates x 3 seeds = 72 runs. Extrapolate from them with
# `python -m llama_c4.tools.physics.full_batch_budget`.
defaults:
  - full_batch
  - _self_

hydra:
  sweeper:
    params:
      control: fresh
      training.batch_tokens: 512,2048,8192,32768
      training.total_updates: 25,50
      optim.lr: 0.0025,0.005,0.01

run:
  output_dir: outputs/full_batch_budget
