# The schedule of the published sweeps: cosine decay after a warm-up over 5% of the budget.
# An experiment's own warm-up takes precedence.
name: cosine
warmup_steps: null
warmup_fraction: 0.05
min_lr_ratio: 0.1
zero_based: false
