# @package _global_
# wsd_packed8_20m_h20 with 120 tokens per parameter and the remaining learning rates: 36 runs.
# Launch it after wsd_packed8_20m_h80: its runs then start from that sweep's last checkpoints before the decay.
defaults:
  - wsd_packed8_20m_h20
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.002,0.003

training:
  tokens_per_parameter: 120
