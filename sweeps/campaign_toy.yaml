# The published campaign (6, 4 and 2 runs at 20 tokens per parameter) with 12k, 19k and 27k parameters. It takes minutes
# on a CPU and needs no network. The results do not apply to C4. Prepare the bundled text first:
#   llama-c4 prepare model=tiny data=sample model.vocab_size=512
name: toy
overrides:
  - model=tiny
  - data=sample
  - lr_schedule=cosine_5pct
  - model.vocab_size=512
  - model.context_length=32
  - model.num_layers=1
  - model.init_std=0.1
  - optim.beta2=0.95
  - training.epoch_tokens_per_parameter=4
  - training.batch_tokens=1024
  - training.micro_batch_size=32
  - evaluation.subset_blocks=256
  - evaluation.batch_size=256
  - evaluation.samples=0
  - logging.log_every=100
seeds: [42]
resources: {gpus_per_node: 0, cpus_per_task: 1, timeout_min: 15}
stages:
  12k:
    overrides: [model.hidden_size=16, model.num_heads=1, model.intermediate_size=48]
    axes:
      optim.lr: [0.002, 0.02, 0.2]
      optim.weight_decay: [0, 0.1]
    promote: {top: 2}
  19k:
    overrides: [model.hidden_size=24, model.num_heads=1, model.intermediate_size=64]
    axes:
      optim.beta2: [0.95, 0.99]
    promote: {top: 2}
  27k:
    overrides: [model.hidden_size=32, model.num_heads=2, model.intermediate_size=64]
