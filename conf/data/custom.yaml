# A custom corpus class: data._target_=my_module.MyCorpus. A tokenizer is trained on it.
defaults:
  - _text
  - _self_

name: custom
_target_: ???
class_path: ${._target_}
init_args: {}
cache_dir: outputs/caches/${data.class_path}-${model.vocab_size}
tokenizer: train
tokenizer_revision: null
eos_token: <|endoftext|>
