# @package _global_
# The demo with four packed workers, each with the demo's batch size. The optimizer and global batch size are the same
# for all topologies, so runs with `topology=packed4_atc`, `topology.name=complete` or `topology=sync` are comparable.
defaults:
  - demo
  - override /topology: packed4_awc
  - _self_

preset:
  lr: 0.004
  beta1: 0.9
  beta2: 0.98
training:
  batch_tokens: 4096
run:
  name: null
