# @package _global_
# Eight workers. Preset: published for the 20M model at batch size 131,072.
defaults:
  - /topology/_packed@topology
  - /topology/_packed_budget
  - _self_

topology:
  num_workers: 8
  scheme: awc

preset:
  lr: 0.0056
  beta1: 0.95
  beta2: 0.999
  batch_tokens: 131072
  micro_batch_size: 16
