# Muon with updates scaled to AdamW's RMS (Liu et al. 2025), so the preset's learning rate suits all tensors.
defaults:
  - _matrix
  - _self_

name: muon
lr: ${preset.lr}
momentum: 0.95
weight_decay: 0.1
adjust_lr: match_rms_adamw
ns_steps: 5
grad_clip: 1.0
