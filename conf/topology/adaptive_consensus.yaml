# @package _global_
# Four workers whose mixing weakens as the learning rate decays. Preset: published for batch size 32,768.
defaults:
  - /topology/_packed@topology
  - /topology/_packed_budget
  - _self_

topology:
  num_workers: 4
  scheme: awc
  adaptive_consensus:
    start_frac: 0.5
    p: 1

preset:
  lr: 0.0048
  beta1: 0.9
  beta2: 0.999
  batch_tokens: 32768
  micro_batch_size: 8
