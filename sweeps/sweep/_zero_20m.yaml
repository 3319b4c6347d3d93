# @package _global_
# Shared settings of the cosine-to-zero and WSD studies: 312 warm-up updates, whole updates and clipping at 1.
defaults:
  - override /model: 20m

training:
  tokens_per_parameter: 20
  epoch_tokens_per_parameter: 0.5
  epoch_boundary: whole_updates
  batch_tokens: 131072
lr_schedule:
  warmup_steps: 312
