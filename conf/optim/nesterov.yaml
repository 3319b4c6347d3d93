# SGD with Nesterov momentum: the step direction is g + momentum * m.
defaults:
  - heavy_ball
  - _self_

name: nesterov
