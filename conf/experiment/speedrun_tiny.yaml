# @package _global_
# The speedrun's architecture, optimizers and sequence packing at toy size. Takes minutes on two CPU cores, offline.
defaults:
  - override /model: speedrun_tiny
  - override /data: sample_rows
  - override /optim: speedrun
  - override /lr_schedule: full_batch

training:
  total_tokens: 655360
  tokens_per_parameter: null
  total_updates: null
  epoch_tokens: 131072
  epoch_tokens_per_parameter: null
  epoch_updates: null
evaluation:
  subset_blocks: 32
  batch_size: 8
run:
  name: speedrun_tiny
