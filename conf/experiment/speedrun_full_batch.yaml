# @package _global_
# The published full-batch run: every update uses the exact gradient over the first 16,272 rows (799.8M tokens). As
# published, it logs metrics and all dynamics at every update, evaluates every 5 and saves a checkpoint every 50.
defaults:
  - speedrun
  - override /trainer: full_batch
  - override /dynamics: archive
  - _self_

preset:
  metrics_only_controls: true # with control=, no dynamics archive or epoch checkpoints unless requested
lr_schedule:
  peak_ratio: 1.2
  min_lr_ratio: 0.25
data:
  fixed_tokens: 799801344
  shuffle_blocks: true # for minibatch controls
training:
  total_updates: 350
  tokens_per_parameter: null
  total_tokens: null
  epoch_updates: 5
  epoch_tokens_per_parameter: null
  epoch_tokens: null
  checkpoint_policy: interval
  checkpoint_every_epochs: 10
evaluation:
  sampled_train_tokens: ${data.fixed_tokens}
  sample_blocks: 204
dynamics:
  probe_sequences: 33 # 1.6M tokens
  probe_batch_size: 1
  hessian: finite_differences # double backward on rows this long does not fit in memory
  files_without: [value_embeds] # more than half of all parameters
  blocks: null
  spectrum: null
logging:
  log_every: 1
