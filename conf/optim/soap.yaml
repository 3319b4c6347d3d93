# SOAP (Vyas et al. 2024): Adam in the eigenbasis of Shampoo's preconditioner. Needs the extra `optimizers`.
defaults:
  - custom
  - _self_

_target_: heavyball.SOAP
lr: ${preset.lr}
weight_decay: 0.1
betas: [0.95, 0.95]
precondition_frequency: 10
