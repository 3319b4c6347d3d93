# @package _global_
# The preset's budget and evaluation interval, whose sequences divide evenly among 1, 2, 4 and 8 workers. Where they are
# missing or do not fit the composed model, llama_c4/run/packed_budget.py replaces them by one model's defaults.
training:
  total_tokens: ${preset.packed_total_tokens}
  tokens_per_parameter: null
  total_updates: null
  epoch_tokens: ${preset.packed_epoch_tokens}
  epoch_tokens_per_parameter: null
  epoch_updates: null
