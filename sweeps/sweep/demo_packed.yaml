# @package _global_
# One model versus four workers with each scheme, with the same optimizer: 3 runs of a minute each on the sample corpus.
defaults:
  - override /experiment: demo_packed

hydra:
  sweeper:
    params:
      topology: sync,packed4_awc,packed4_atc

training:
  total_tokens: 131072
  epoch_tokens: 65536
lr_schedule:
  warmup_steps: 4
