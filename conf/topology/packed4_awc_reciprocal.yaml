# @package _global_
# packed4_awc with reciprocal pairs, as in the small-batch study.
defaults:
  - /topology/packed4_awc
  - _self_

topology:
  name: reciprocal_exponential
