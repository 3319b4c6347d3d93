# NorMuon, as in the speedrun record.
defaults:
  - _record
  - _self_

name: normuon
decay_version: 2
momentum: 0.95
momentum_warmup_steps: 300
weight_decay: 1.2
