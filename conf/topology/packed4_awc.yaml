# @package _global_
# Four workers. Preset: winner of the published three-seed sweep of the 20M model at batch size 131,072.
defaults:
  - /topology/_packed@topology
  - /topology/_packed_budget
  - _self_

topology:
  num_workers: 4
  scheme: awc

preset:
  lr: 0.008
  beta1: 0.95
  beta2: 0.99
  batch_tokens: 131072
  micro_batch_size: 32
