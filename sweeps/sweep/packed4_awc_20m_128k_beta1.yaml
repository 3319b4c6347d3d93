# @package _global_
# Which beta1 is best at the best learning rate of packed4_awc_20m_128k? 3 x 4 x 3 seeds = 36 runs, in addition to its
# runs with beta1 0.9. Published overall winner: lr 0.008, beta1 0.95, beta2 0.99, loss 3.5956.
defaults:
  - packed4_awc_20m_128k
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.008
      optim.beta1: 0.925,0.95,0.975
