# @package logging
# Log to Weights & Biases: online, unless WANDB_MODE selects another mode.
wandb:
  mode: enabled
