# @package _global_
# A CPU: small micro-batches stay in the cache and in memory.
defaults:
  - /runtime/auto@runtime
  - _self_

runtime:
  device: cpu
  precision: float32
  fit_micro_batch: false
training:
  micro_batch_size: 4
evaluation:
  batch_size: 8
