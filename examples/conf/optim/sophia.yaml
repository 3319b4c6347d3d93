_target_: sophia.Sophia
lr: 1.0e-3
weight_decay: 0.2
batch_tokens: ${training.batch_tokens}
