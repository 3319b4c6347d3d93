# Any torch optimizer or a custom class: optim.class_path=torch.optim.Adagrad optim.lr=0.01
name: custom
class_path: ???
init_args: {}
lr: ???
weight_decay: 0.0
grad_clip: 1.0
