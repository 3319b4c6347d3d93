# @package _global_
# 20,403,520 unique parameters. Preset: winner of the published three-seed sweep at batch size 131,072.
defaults:
  - /model/llama@model
  - _self_

model:
  num_layers: 8
  hidden_size: 320
  num_heads: 5
  intermediate_size: 896

preset:
  lr: 0.0056
  beta1: 0.9
  beta2: 0.98
  batch_tokens: 131072
  micro_batch_size: 128
  packed_total_tokens: 408068096
  packed_epoch_tokens: 10207232
