# @package _global_
# Does clipping help four workers? The grid of packed8_awc_20m_128k without clipping: 240 runs, as published. Published
# winner: lr 0.0056, beta1 0.9, beta2 0.98, loss 3.6684. Removing clipping was worse in 27 of 28 settings.
defaults:
  - packed8_awc_20m_128k
  - override /topology: packed4_awc
  - _self_

optim:
  grad_clip: null
