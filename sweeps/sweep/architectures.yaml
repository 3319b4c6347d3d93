# @package _global_
# Does the speedrun architecture learn faster than Llama at toy size? Both models train on the same sequences for the
# same budget and similar CPU time, with the speedrun's optimizers and schedule: 2 models x 3 learning rates.
# `sweep=architectures_adamw` repeats this with AdamW. Preregistered analysis: for each optimizer, the difference in
# full validation loss and its 95% confidence interval, from seeds 2, 3 and 4 at the best learning rate of seed 1. If
# the best learning rate is at the edge of the grid, all grids are extended on that side.
defaults:
  - override /experiment: speedrun_tiny

hydra:
  sweeper:
    params:
      model: tiny,speedrun_tiny
      optim.lr: 0.0115,0.023,0.046

model:
  context_length: 1024
training:
  total_tokens: 262144
  epoch_tokens: 65536
  batch_tokens: 2048
  micro_batch_size: 2
evaluation:
  samples: 0
runtime:
  seed: 1
run:
  name: null
  output_dir: outputs/architectures
