# @package _global_
# The demo with recipe=modern: a lower loss from half as many tokens.
defaults:
  - demo
  - override /recipe: modern
  - _self_

model:
  init_std: 0.04
optim:
  ns_steps: 4
  groups:
    head: {lr: 0.008}
lr_schedule:
  warmup_steps: 8
training:
  total_tokens: 327680
  epoch_tokens: 65536
run:
  name: demo_fast
