# Which learning rate, weight decay and beta2 transfer from 20M to 90M parameters? The published single-seed campaign: 6
# runs at 20M, 4 at 50M and 2 at 90M, each with 20 tokens per parameter. Published result: lr 0.001 and 0.003, both
# with weight decay 0.1, are promoted to 50M, then with beta2 0.99 to 90M, where lr 0.001 wins with loss 3.0494.
# The overrides and axes win over any config file, so optim=adamw_b2_099 does not change beta2.
name: 20m-50m-90m
overrides:
  - lr_schedule=cosine_5pct
  - loader=v1
  - optim.beta1=0.9
  - optim.beta2=0.95
  - training.batch_tokens=32768
  - training.micro_batch_size=32
seeds: [42]
stages:
  20m:
    overrides: [model=20m]
    axes:
      optim.lr: [0.0003, 0.001, 0.003]
      optim.weight_decay: [0, 0.1]
    promote: {top: 2}
  50m:
    overrides: [model=50m]
    axes:
      optim.beta2: [0.95, 0.99]
    promote: {top: 2}
  90m:
    overrides: [model=90m]
