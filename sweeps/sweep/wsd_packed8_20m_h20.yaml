# @package _global_
# wsd_sync_20m_h20 with eight workers: 6 x 2 x 3 x 3 seeds = 108 runs; longer budgets: _h40, _h80 (72 each), _h120,
# _h160 (36 each). Launch them in this order, so that each run starts from the trunk of the next shorter run.
defaults:
  - wsd_sync_20m_h20
  - override /topology: packed8_awc
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.002,0.003,0.004,0.006,0.008,0.01
