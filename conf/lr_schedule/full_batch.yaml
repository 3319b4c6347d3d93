# The schedule of the published full-batch run: 1.2 x optim.lr, then linear decay over the last 80% of the updates to
# 0.3 x optim.lr (a quarter of the peak).
name: linear
warmup_steps: 0
warmup_fraction: null
decay_fraction: 0.8
peak_ratio: 1.2
min_lr_ratio: 0.25
counts: updates
