# @package _global_
# An extra point between the two lowest learning rates of packed4_awc_20m_128k: 3 runs.
defaults:
  - packed4_awc_20m_128k
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.004
      optim.beta2: 0.99
