# A toy race on the sample corpus: minutes on two CPU cores. Which learning rate and weight decay are best at 0.4
# million parameters, and do they transfer to 1 million? The equivalence margin is 0.02 nats, because runs of 32 updates
# have a high seed variance. The results do not apply to C4.
name: race
overrides:
  - model=tiny
  - data=sample
  - lr_schedule=cosine_5pct
  - model.init_std=0.06
  - optim.beta2=0.95
  - training.tokens_per_parameter=null
  - training.total_tokens=32768
  - training.epoch_tokens_per_parameter=null
  - training.epoch_tokens=32768
  - training.batch_tokens=1024
  - training.micro_batch_size=4
  - evaluation.subset_blocks=16
  - evaluation.batch_size=32
  - logging.log_every=4
  - runtime.threads=1
seeds: [1, 2, 3]
stages:
  small:
    overrides: [model.num_layers=2, model.hidden_size=64, model.num_heads=2, model.intermediate_size=176]
    axes:
      optim.lr: [0.002, 0.008]
      optim.weight_decay: [0, 0.1]
    promote: {top: 1, tie: 0.02, seeds: [3, 5, 8]}
  large:
    overrides: [model.num_layers=3]
