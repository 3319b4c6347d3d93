# @package _global_
# An example sweep of a tiny model on the sample corpus: 3 learning rates x 2 seeds = 6 runs of half a minute each.
defaults:
  - override /experiment: demo

hydra:
  sweeper:
    params:
      optim.lr: 0.002,0.004,0.008
      runtime.seed: 42,43

training:
  total_tokens: 131072
  epoch_tokens: 65536
lr_schedule:
  warmup_steps: 4
run:
  name: null
