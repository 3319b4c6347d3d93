# @package _global_
# The published full-batch run: every update uses the exact gradient over the first 16,272 rows (799.8M tokens). As
# published, it logs metrics and all dynamics at every update, evaluates every 5 and saves a checkpoint every 50.
defaults:
  - speedrun
  - override /trainer: full_batch
  - override /dynamics: archive
  - _self_

# Repeating the published baselines
#
# Pass the same overrides to `prepare` and `train`. `prepare` extends the cache, and suggests a smaller budget if the
# corpus is too small. The controls record no dynamics, unless you add dynamics=archive each time you run the command.
#
# * The minibatch control: control=step_matched training.total_updates=2372.
# * Fresh data: control=fresh training.batch_tokens=50331648 makes 350 updates of 50M tokens. It needs 17.6B tokens, and
#   fineweb10B has at most 10.3B before sequence packing, so set data.files to kjj0/fineweb100B-gpt2. The records of
#   `training_sample` then come from that corpus.
#   To keep the speedrun's validation set, set data.validation_files to fineweb10B. FineWeb's 10B sample was drawn from
#   its 100B sample, so the run may then train on some validation documents, which makes its loss optimistic. `prepare`
#   counts those that it finds. To use the larger corpus's own validation file instead, omit data.validation_files.
# * Other batch sizes: use control=step_matched or control=fresh, and set training.batch_tokens.
# * Minibatches of fresh data: use control=fresh_1x, fresh_3x or fresh_10x. Set training.total_updates to the length of
#   the published 1x run, which ends at a loss of about 3.28. fresh_3x and fresh_10x multiply it.
#
# We have not seen the config.json of any published baseline. Our controls keep the full-batch run's other settings, so
# look these keys up in the download:
#
# * lr_mul is unknown for the minibatch control and the 1x, 3x and 10x runs. Our controls use 1.2. The source's default
#   is 1.73, as in experiment=speedrun. To change it, set lr_schedule.peak_ratio.
# * lr_floor and cooldown_frac are unknown for all baselines. Our controls use 0.3 and 0.8, the source's defaults. To
#   change them, set lr_schedule.min_lr_ratio, which is lr_floor / lr_mul, and lr_schedule.decay_fraction.
# * steps is unknown for the 1x run, and for batch sizes other than those of the first two baselines above. Our controls
#   use 350. To change it, set training.total_updates.
# * train_glob is unknown for the fresh-data runs. The source's loader starts over if its files run out. Our controls
#   use the corpus that you prepare from data.files.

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
