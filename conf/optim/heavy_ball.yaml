# SGD with Polyak momentum: m <- momentum * m + g, x <- x - lr * m.
defaults:
  - sgd
  - _self_

name: heavy_ball
lr: 0.01
momentum: 0.9
