_target_: lion.Lion
lr: 5.0e-4
betas: [0.9, 0.99]
weight_decay: 0.5
groups:
  norm: # selects the parameters that have this role
    lr_ratio: 2.0
