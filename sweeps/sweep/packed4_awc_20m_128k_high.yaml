# @package _global_
# At which learning rate does packed4_awc_20m_128k become unstable? 2 x 3 x 3 seeds = 18 runs.
defaults:
  - packed4_awc_20m_128k
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.0224,0.032
      optim.beta2: 0.95,0.98,0.999
