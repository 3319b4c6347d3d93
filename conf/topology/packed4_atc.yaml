# @package _global_
# Four workers that step and then mix. Preset: published for the 20M model at batch size 131,072.
defaults:
  - /topology/_packed@topology
  - /topology/_packed_budget
  - _self_

topology:
  num_workers: 4
  scheme: atc

preset:
  lr: 0.0056
  beta1: 0.9
  beta2: 0.99
  batch_tokens: 131072
  micro_batch_size: 32
