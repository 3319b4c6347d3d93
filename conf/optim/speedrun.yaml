# The optimizers of speedrun record 360: ANVIL for the matrices, Adam for the rest. Step counts are the record's and are
# rescaled to the length of the run.
name: speedrun
lr: 0.023
weight_decay: 2.25
momentum: 0.93
momentum_start: 0.85
momentum_warmup_steps: 240
momentum_cooldown_start: 1144
momentum_cooldown_steps: 50
engage_step: 514
rescaled_from: 1194
fast_beta: 0.85
slow_beta: 0.98
fast_weight: 0.4385
beta2: 0.9
adjust_lr: original
down_lr_ratio: 2.0 # for a Llama; the speedrun model has its own ratios
orthogonalize_in: ${oc.select:preset.orthogonalize_in.${runtime.precision},float32}
grad_clip: null
adam:
  lr_ratio: 0.34782608695652173 # 0.008 / 0.023
  # The record's 1e-10 applies to a loss summed over 49,152 tokens. This value is rescaled for the mean loss.
  eps: 2.0345052083333333e-15
  lm_head: {lr_ratio: 1.0, beta1: 0.5, beta2: 0.95, weight_decay: 0.75}
  value_embeds: {lr_ratio: 70.0, beta1: 0.75, beta2: 0.95, weight_decay: 0.025}
  scalars: {lr_ratio: 5.0, beta1: 0.9, beta2: 0.99, weight_decay: 0.0}
  resid_lambdas: {lr_ratio: 5.0, beta1: 0.9, beta2: 0.95, weight_decay: 0.0}
  post_lambdas: {lr_ratio: 1.0, beta1: 0.9, beta2: 0.95, weight_decay: 0.0}
  smear_gate: {lr_ratio: 0.01, beta1: 0.9, beta2: 0.99, weight_decay: 0.0}
  ve_gate_bank: {lr_ratio: 1.0, beta1: 0.9, beta2: 0.99, weight_decay: 0.005}
  mudd: {lr_ratio: 0.25, beta1: 0.9, beta2: 0.99, weight_decay: 0.005}
  mudd_bias: {lr_ratio: 0.25, beta1: 0.9, beta2: 0.99, weight_decay: 0.0}
  mudd_gate: {lr_ratio: 0.1, beta1: 0.9, beta2: 0.99, weight_decay: 0.005}
  mudd_gate_bias: {lr_ratio: 0.1, beta1: 0.9, beta2: 0.99, weight_decay: 0.0}
