# The published campaign (6, 4 and 2 runs at 20 tokens per parameter) with 0.17, 0.32 and 0.65 million parameters, which
# takes 90 minutes on one CPU core. Add data.files=FOLDER, with at least 14 million tokens of text.
# docs/appendix/results.md has the commands and the results on Wikipedia.
name: cpu
overrides:
  - experiment=cpu_small
  - lr_schedule=cosine_5pct
  - optim.beta2=0.95
seeds: [42]
resources: {gpus_per_node: 0, cpus_per_task: 1, timeout_min: 120}
stages:
  small:
    axes:
      optim.lr: [0.003, 0.01, 0.03]
      optim.weight_decay: [0, 0.1]
    promote: {top: 2}
  middle:
    overrides: [model.num_layers=3, model.hidden_size=80, model.intermediate_size=224]
    axes:
      optim.beta2: [0.95, 0.99]
    promote: {top: 2}
  large:
    overrides: [model.num_layers=5, model.hidden_size=96, model.num_heads=3, model.intermediate_size=256]
