_target_: my_muon.Muon
momentum: 0.95
ns_steps: 5
weight_decay: 0.1
groups: # AdamW updates all parameters other than the hidden matrices
  embeddings:
    role: [embedding, head]
    _target_: torch.optim.AdamW
    betas: ["${preset.beta1}", "${preset.beta2}"]
    weight_decay: 0.1
  vectors:
    role: [norm, scalar]
    _target_: torch.optim.AdamW
    betas: ["${preset.beta1}", "${preset.beta2}"]
