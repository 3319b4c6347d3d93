# @package _global_
# The smallest model of `campaign_cpu`: 0.17 million parameters at 20 tokens per parameter, on your own text in
# ./corpus or data.files=FOLDER. Takes two minutes on one CPU core.
defaults:
  - override /model: tiny
  - override /data: files

model:
  vocab_size: 1024
  context_length: 128
  num_layers: 2
  hidden_size: 64
  num_heads: 2
  intermediate_size: 176
  init_std: 0.06 # as in the demo
data:
  files: corpus
training:
  epoch_tokens_per_parameter: 2
  batch_tokens: 2048
  micro_batch_size: 16
evaluation:
  subset_blocks: 256
  batch_size: 32
