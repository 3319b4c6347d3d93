# Independent runs in one process: workers that never mix. Each reads the whole stream with the model's preset, so it
# matches a separate run.
defaults:
  - _packed
  - _self_

name: identity
num_workers: 4
streams: shared
