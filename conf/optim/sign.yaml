# Signum: descent along the sign of the momentum. With momentum 0 this is signSGD.
name: sign
lr: 1.0e-3
momentum: 0.9
weight_decay: 0.0
grad_clip: null
