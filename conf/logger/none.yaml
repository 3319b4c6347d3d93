# @package logging
# Write only metrics.jsonl, even if WANDB_MODE is set.
tensorboard: false
wandb:
  mode: "off"
