# Untuned starting values for a custom model.
lr: 0.001
beta1: 0.9
beta2: 0.98
batch_tokens: 131072
micro_batch_size: 8
packed_total_tokens: null
packed_epoch_tokens: null
