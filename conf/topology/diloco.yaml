# @package _global_
# DiLoCo: four workers take 30 local steps, then an outer optimizer applies their average change. The outer learning rate
# and Nesterov momentum are the paper's (Douillard et al. 2023). The number of workers and of local steps are not tuned,
# and the inner optimizer has the preset of packed4_atc.
defaults:
  - /topology/packed4_atc
  - _self_

topology:
  name: complete
  local_steps: 30
  outer:
    lr: 0.7
    momentum: 0.9
