# fresh_1x with 10 times the updates.
defaults:
  - fresh_1x
  - _self_

budget: 10
