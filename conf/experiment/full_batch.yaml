# @package _global_
# Training without gradient noise: every update uses the exact gradient over a fixed set. This toy version trains a tiny
# model on the first 32,768 tokens of the sample corpus, with the published schedule. The corpus is large enough for
# all controls except control=fresh_10x.
defaults:
  - override /model: tiny
  - override /data: sample
  - override /lr_schedule: full_batch
  - override /trainer: full_batch

data:
  fixed_tokens: 32768
training:
  total_updates: 60
  tokens_per_parameter: null
  total_tokens: null
  epoch_updates: 5
  epoch_tokens_per_parameter: null
  epoch_tokens: null
evaluation:
  subset_blocks: 128
  forward_tolerance: 0.02
  batch_size: 32
dynamics:
  probe_sequences: 8 # an eigenvalue search takes hundreds of gradients on the probe set
run:
  name: null
