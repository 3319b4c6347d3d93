# @package _global_
# The size's own budget and epochs, in whole numbers of blocks that 1, 2, 4 and 8 workers can share.
training:
  total_tokens: ${preset.packed_total_tokens}
  tokens_per_parameter: null
  total_updates: null
  epoch_tokens: ${preset.packed_epoch_tokens}
  epoch_tokens_per_parameter: null
  epoch_updates: null
