# Any torch optimizer or a custom class: optim._target_=torch.optim.Adagrad optim.lr=0.01
name: custom
_target_: ???
class_path: ${._target_}
init_args: {}
lr: ${preset.lr}
weight_decay: 0.0
grad_clip: 1.0
