# @package _global_
# 91,605,120 unique parameters. Preset: winner of the published single-seed campaign at batch size 32,768.
defaults:
  - /model/llama@model
  - /model/_recipe/90m@preset
  - _self_

model:
  num_layers: 14
  hidden_size: 640
  num_heads: 10
  intermediate_size: 1792
