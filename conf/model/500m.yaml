# @package _global_
# 516,814,080 unique parameters. The batch size of 8,192 is published; the learning rate and betas are copied from 90m
# and untuned.
defaults:
  - /model/llama@model
  - /model/_recipe/500m@preset
  - _self_

model:
  num_layers: 24
  hidden_size: 1280
  num_heads: 20
  intermediate_size: 3456
