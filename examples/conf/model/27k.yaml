# @package _global_
# A toy size: 27k parameters with the vocabulary of experiment=toy.
defaults:
  - tiny
  - _self_

model:
  num_layers: 1
  hidden_size: 32
  num_heads: 2
  intermediate_size: 64
