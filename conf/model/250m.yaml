# @package _global_
# 251,943,360 unique parameters. The batch size of 8,192 is published; the learning rate and betas are copied from 90m
# and untuned.
defaults:
  - /model/llama@model
  - /model/_recipe/250m@preset
  - _self_

model:
  num_layers: 20
  hidden_size: 960
  num_heads: 15
  intermediate_size: 2560
