# @package _global_
# Every update takes the exact gradient of the mean loss over the fixed set, the first data.fixed_tokens targets of the
# cache: the batch follows from it. The length, 350 updates, and the schedule are those of the published full-batch run.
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
