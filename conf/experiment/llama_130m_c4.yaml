# @package _global_
# The Llama-130M benchmark: `llama_60m_c4` with 134,105,856 parameters and 20,000 updates.
defaults:
  - llama_60m_c4
  - _self_

model:
  num_layers: 12
  hidden_size: 768
  num_heads: 12
  intermediate_size: 2048
training:
  total_updates: 20000
