# @package _global_
# packed4_20m_32k with eight workers: 108 runs. Published winner: lr 0.0052, beta2 0.999, loss 3.6240, at the edge of
# the grid.
defaults:
  - packed4_20m_32k
  - _self_

topology:
  num_workers: 8
training:
  micro_batch_size: 4
