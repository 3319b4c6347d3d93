# One CUDA device, as in the published runs.
defaults:
  - auto
  - _self_

device: cuda
precision: bfloat16
compile: true
threads: 8
