# @package _global_
# Muon, linear decay and an untied head, for the built-in Llama. The values were tuned on models of 0.17 and 1.3 million
# parameters. They are UNTUNED for 20m and all larger sizes; see docs/training.md.
defaults:
  - override /optim: muon_modern
  - override /lr_schedule: linear_modern

model:
  tie_embeddings: false
  embedding_init_std: 1.0
  head_init_std: 0.0
# These rates suit the initial scales above, so they stay when you select another optimizer.
optim:
  groups:
    embedding: {lr: 0.3, weight_decay: 0.0}
    head: {lr: 0.004}
