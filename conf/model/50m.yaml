# @package _global_
# 48,507,392 unique parameters. Preset: winner of the published single-seed campaign at batch size 32,768.
defaults:
  - /model/llama@model
  - /model/_recipe/50m@preset
  - _self_

model:
  num_layers: 10
  hidden_size: 512
  num_heads: 8
  intermediate_size: 1408
