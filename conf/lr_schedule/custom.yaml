# A torch scheduler, or a function from the step to a multiplier of optim.lr: lr_schedule._target_=my_code.inverse_sqrt
name: custom
_target_: ???
class_path: ${._target_}
init_args: {}
