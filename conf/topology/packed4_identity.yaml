# @package _global_
# The no-communication baseline for packed4_awc: the same preset and data, but the four workers never mix.
defaults:
  - /topology/packed4_awc
  - _self_

topology:
  name: identity
