# A W&B sweep over the learning rate of the 20M model. In the checkout:
#   llama-c4 prepare model=20m
#   wandb sweep sweeps/wandb/lr.yaml
#   wandb agent ENTITY/PROJECT/SWEEP_ID
# With an installed package, add:
#   command: ["${env}", llama-c4, train, "${args}"]
program: train.py
project: llama-c4
method: grid
metric:
  name: final_validation/loss
  goal: minimize
parameters:
  model:
    value: 20m
  optim.lr:
    values: [0.0014, 0.0028, 0.0056, 0.0112]
