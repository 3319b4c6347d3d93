# Bitwise reproducible on the same machine and library versions, but slow.
defaults:
  - auto
  - _self_

deterministic: true
compile: false
attention: reference
optimizer_kernel: plain
