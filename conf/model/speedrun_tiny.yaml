# @package _global_
# The speedrun architecture with shorter rows, smaller windows and smaller widths, for two CPU cores. The attention
# scales give random query-key products the same variance as in the published model.
defaults:
  - speedrun
  - _self_

model:
  vocab_size: 4096
  context_length: 1024
  num_layers: 11
  num_heads: 6
  hidden_size: 96
  intermediate_size: 352
  gate_size: 16
  short_window:
    positions: 64
    scale: 0.5
    grown_from: []
  long_window:
    positions: 128
    scale: 0.31
    grown_from: []
  document_begin: 0
  segment_cap: 256

preset:
  batch_tokens: 2048
  micro_batch_size: 2
