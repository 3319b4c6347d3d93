# @package _global_
# Which recipe is best with WSD, whose stable phase is shared by all budgets? 5 x 2 x 3 x 3 seeds = 90 runs. Longer
# budgets: _h40 and _h80 (54 runs each), _h120 and _h160 (36 each). In the published study, each longer run resumed from
# the shorter run's last checkpoint before the decay, and dropped the learning rates above the winner's. Here they
# resume likewise if you launch the sweeps from the shortest to the longest, with one run.output_dir. The shorter sweep
# may still be queued. See "Sharing WSD trunks" in docs/sweeps.md.
defaults:
  - _zero_20m
  - override /lr_schedule: wsd
  - _self_

hydra:
  sweeper:
    params:
      optim.lr: 0.002,0.003,0.004,0.006,0.008
      optim.beta1: 0.9,0.95
      optim.beta2: 0.9,0.98,0.999
      runtime.seed: 42,43,44
