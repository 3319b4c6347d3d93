# @package _global_
# Every update uses the exact gradient over the fixed set (the first data.fixed_tokens tokens of the cache), which
# therefore determines the batch size. The 350 updates and the schedule follow the published full-batch run.
defaults:
  - override /lr_schedule: full_batch

trainer:
  name: full_batch
  accumulator: float32
  rechecked_micro_batches: 8
data:
  fixed_tokens: 10485760
training:
  batch_tokens: ${data.fixed_tokens}
  total_updates: 350
  tokens_per_parameter: null
  total_tokens: null
  epoch_updates: 10
  epoch_tokens_per_parameter: null
  epoch_tokens: null
evaluation:
  sampled_train_tokens: ${data.fixed_tokens}
logging:
  log_every: 1
