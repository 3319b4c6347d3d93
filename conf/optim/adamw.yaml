# AdamW with the learning rate and betas of the model's preset.
name: adamw
lr: ${preset.lr}
beta1: ${preset.beta1}
beta2: ${preset.beta2}
eps: 1.0e-8
weight_decay: 0.1
grad_clip: 1.0
