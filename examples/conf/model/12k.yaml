# @package _global_
# A toy size: 12k parameters with the vocabulary of experiment=toy.
defaults:
  - tiny
  - _self_

model:
  num_layers: 1
  hidden_size: 16
  num_heads: 1
  intermediate_size: 48
