# @package _global_
# A toy for demos and tests on a laptop. Its preset is not published; it was chosen on the sample corpus.
defaults:
  - /model/llama@model
  - /model/_recipe/tiny@preset
  - _self_

model:
  vocab_size: 4096
  context_length: 256
  num_layers: 4
  hidden_size: 128
  num_heads: 4
  intermediate_size: 352
