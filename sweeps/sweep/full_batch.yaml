# @package _global_
# How does removing gradient noise affect training? Compares the full batch with compute-matched and step-matched
# minibatches and with fresh data: 4 controls x 3 seeds = 12 runs of minutes each on the sample corpus.
defaults:
  - override /experiment: full_batch

hydra:
  sweeper:
    params:
      control: none,compute_matched,step_matched,fresh
      runtime.seed: 42,43,44

model:
  vocab_size: 1024
  context_length: 64
  init_std: 0.06 # the published 0.02 gives a high seed variance
  num_layers: 2
  hidden_size: 64
  num_heads: 2
  intermediate_size: 176
preset:
  lr: 0.0025
  batch_tokens: 512
  micro_batch_size: 64
data:
  fixed_tokens: 8192
training:
  total_updates: 50
  epoch_updates: 5
evaluation:
  subset_blocks: 256
  forward_tolerance: null
  full_at_end: false
run:
  output_dir: outputs/full_batch
