# Any torch.nn.Module that maps token ids [B, T] to logits [B, T, V]: model._target_=my_model.GPT model.width=256
name: custom
_target_: ???
class_path: ${._target_}
init_args: {}
vocab_size: 32000
context_length: 1024
param_roles: {}
param_roles_version: 2
