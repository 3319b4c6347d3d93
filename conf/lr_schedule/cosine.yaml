name: cosine
warmup_steps: 312
warmup_fraction: null
min_lr_ratio: 0.1
zero_based: false
