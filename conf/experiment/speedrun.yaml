# @package _global_
# The 262M NanoGPT speedrun model on fresh data: 8 rows of 49,152 tokens per update, for as many updates as the
# published minibatch run. Prepare the data first: llama-c4 prepare experiment=speedrun data.files=FOLDER
defaults:
  - override /model: speedrun
  - override /data: fineweb10b
  - override /optim: speedrun
  - override /lr_schedule: full_batch

lr_schedule:
  peak_ratio: 1.73
  min_lr_ratio: 0.17341040462427745 # 0.30 of optim.lr
data:
  shuffle_blocks: false
training:
  total_updates: 2372
  tokens_per_parameter: null
  total_tokens: null
  epoch_updates: 100
  epoch_tokens_per_parameter: null
  epoch_tokens: null
evaluation:
  context_length: 262144
  subset_blocks: 40 # the whole validation split
  batch_size: 1
  full_at_end: false
