# @package _global_
# The 262M model of the GPT-2 speedrun on fresh data: 8 rows of 49,152 targets an update, as often as the published run
# of small batches. Prepare its tokens first: llama-c4 prepare experiment=speedrun data.files=FOLDER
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
  subset_blocks: 40 # all of it
  batch_size: 1
  full_at_end: false
