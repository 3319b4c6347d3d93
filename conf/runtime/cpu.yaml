# @package _global_
# CPU training. Small micro-batches fit in the CPU cache and in memory.
defaults:
  - /runtime/auto@runtime
  - _self_

runtime:
  device: cpu
  precision: float32
  fit_micro_batch: false
preset:
  cpu_micro_batch: {size_1: 1, size_2: 2, size_3: 3}
training:
  # min(4, preset.micro_batch_size), as a lookup because OmegaConf has no arithmetic.
  micro_batch_size: ${oc.select:preset.cpu_micro_batch.size_${oc.select:preset.micro_batch_size,4},4}
evaluation:
  batch_size: 8
