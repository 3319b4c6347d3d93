# @package _global_
# Shared settings of the 20M small-batch study: four workers, short sequences, 5% warm-up and cosine decay to zero. The
# study compared recipes on seed 42 and reran the best on seeds 43 and 44; to do that, add runtime.seed=43,44 and their
# hyperparameters. Budgets are 20 tokens per parameter in whole updates, up to three updates fewer than published.
# The warm-ups are given in updates, so add lr_schedule.warmup_fraction=0.05 for another size or budget.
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
