# The schedule of the Llama-60M/130M C4 benchmark: a warm-up from exactly 0 over 10% of the budget, then cosine decay.
name: cosine
warmup_steps: null
warmup_fraction: 0.1
min_lr_ratio: 0.1
zero_based: true
