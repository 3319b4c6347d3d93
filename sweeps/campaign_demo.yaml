# A toy version of the published campaign (6, 4 and 2 runs) on the sample corpus: minutes on two CPU cores. The models
# have 0.6, 1.3 and 2.6 million parameters and train on 65,536 tokens each. The results do not apply to C4.
name: demo
overrides:
  - model=tiny
  - data=sample
  - lr_schedule=cosine_5pct
  - optim.beta2=0.95
  - training.tokens_per_parameter=null
  - training.total_tokens=65536
  - training.epoch_tokens_per_parameter=null
  - training.epoch_tokens=32768
  - training.batch_tokens=4096
  - evaluation.subset_blocks=64
  - evaluation.batch_size=32
  - logging.log_every=4
seeds: [42]
stages:
  small:
    overrides: [model.num_layers=2, model.hidden_size=96, model.intermediate_size=256]
    axes:
      optim.lr: [0.001, 0.004, 0.016]
      optim.weight_decay: [0, 0.1]
    promote: {top: 2}
  middle:
    axes:
      optim.beta2: [0.95, 0.99]
    promote: {top: 2}
  large:
    overrides: [model.num_layers=6, model.hidden_size=160, model.num_heads=5, model.intermediate_size=448]
