# @package _global_
# How does training go without any gradient noise? Every update takes the exact gradient of the mean loss over a fixed
# set. Toy size: a tiny model on the first 32,768 targets of the embedded corpus, with the schedule of the published run.
# Set and length are such that the corpus lasts for the controls on fresh data too, all but control=fresh_10x.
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
  probe_sequences: 8 # a search for eigenvalues takes hundreds of gradients of these
run:
  name: null
