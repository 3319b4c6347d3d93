# Settings shared by all matrix optimizers, which use AdamW for the embedding and the norm scales.
orthogonalize_in: ${oc.select:preset.orthogonalize_in.${runtime.precision},float32}
down_lr_ratio: 1.0
embedding:
  lr_ratio: 1.0
  beta1: ${preset.beta1}
  beta2: ${preset.beta2}
  eps: 1.0e-8
  weight_decay: 0.1
norms:
  lr_ratio: 1.0
  beta1: ${preset.beta1}
  beta2: ${preset.beta2}
  eps: 1.0e-8
