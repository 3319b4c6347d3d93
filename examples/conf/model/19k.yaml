# @package _global_
# A toy size: 19k parameters with the vocabulary of experiment=toy.
defaults:
  - tiny
  - _self_

model:
  num_layers: 1
  hidden_size: 24
  num_heads: 1
  intermediate_size: 64
