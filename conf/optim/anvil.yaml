# ANVIL for the matrices, AdamW for the rest. engage_step and the momentum warm-up assume the record's 1,194 updates.
# Set optim.rescaled_from=1194 to rescale them to the length of the run.
defaults:
  - _record
  - _self_

name: anvil
version: 3
momentum: 0.93
momentum_warmup_steps: 240
weight_decay: 2.25
engage_step: 514
fast_beta: 0.85
slow_beta: 0.98
fast_weight: 0.4385
