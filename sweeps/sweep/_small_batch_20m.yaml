# @package _global_
# What the small-batch study of the 20M model shares: four workers, short sequences, 5% of warm-up, a cosine to zero. It
# compared recipes with seed 42 and took the best with 43 and 44 too: add runtime.seed=43,44 and their values. Budgets are
# whole updates of 20 targets a parameter, up to three fewer than published.
defaults:
  - override /model: 20m
  - override /topology: packed4_awc_reciprocal

hydra:
  sweeper:
    params:
      optim.beta1: 0.9,0.95,0.98,0.99,0.995

model:
  context_length: 512
training:
  tokens_per_parameter: 20
  epoch_tokens_per_parameter: 0.5
  epoch_boundary: whole_updates
lr_schedule:
  min_lr_ratio: 0
