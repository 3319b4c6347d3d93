# @package _global_
# A smoke test: a tiny model on the offline sample corpus. Takes minutes on two CPU cores.
defaults:
  - override /model: tiny
  - override /data: sample

model:
  init_std: 0.06 # the published 0.02 is too small for width 128 and gives a high seed variance
lr_schedule:
  warmup_steps: 64
  warmup_fraction: null
training:
  total_tokens: 655360
  tokens_per_parameter: null
  total_updates: null
  epoch_tokens: 131072
  epoch_tokens_per_parameter: null
  epoch_updates: null
  batch_tokens: 1024
  micro_batch_size: 4
evaluation:
  subset_blocks: 128
  batch_size: 32
run:
  name: demo
