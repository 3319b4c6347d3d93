# @package _global_
# wsd_packed8_20m_h20 with 80 tokens per parameter and the remaining learning rates: 72 runs.
# Launch it after wsd_packed8_20m_h40: its runs then start from that sweep's last checkpoints before the decay.
defaults:
  - wsd_packed8_20m_h20
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.002,0.003,0.004,0.006

training:
  tokens_per_parameter: 80
