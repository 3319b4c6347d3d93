# SGD without momentum. The learning rate is an untuned starting point.
name: sgd
lr: 0.1
weight_decay: 0.0
grad_clip: 1.0
