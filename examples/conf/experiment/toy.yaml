# @package _global_
# Runs of a few seconds on the offline sample corpus, at 20 tokens per parameter. Select model=12k, 19k or 27k.
defaults:
  - override /model: 12k
  - override /data: sample
  - override /lr_schedule: cosine_5pct

model:
  vocab_size: 512
  context_length: 32
  init_std: 0.1
preset:
  lr: 0.016
data:
  cache_dir: outputs/caches/toy
  train_tokens: 1179649 # 18 full shards, for the largest size at 40 tokens per parameter
  validation_tokens: 65536
  shard_tokens: 65536
training:
  epoch_tokens_per_parameter: 4
  batch_tokens: 1024
  micro_batch_size: 32
evaluation:
  subset_blocks: 256
  batch_size: 256
  samples: 0
logging:
  log_every: 100
