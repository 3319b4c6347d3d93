# A custom corpus class: data.class_path=my_module.MyCorpus. A tokenizer is trained on it.
defaults:
  - _text
  - _self_

name: custom
class_path: ???
init_args: {}
cache_dir: outputs/caches/${data.class_path}-${model.vocab_size}
tokenizer: train
tokenizer_revision: null
eos_token: <|endoftext|>
