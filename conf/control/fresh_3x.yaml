# fresh_1x with 3 times the updates.
defaults:
  - fresh_1x
  - _self_

budget: 3
