# Any text dataset on the Hugging Face Hub: data.dataset=OWNER/NAME. Set data.text_field if the column is not `text`. A
# tokenizer is trained on it.
defaults:
  - _text
  - _self_

name: hub
dataset: ???
dataset_config: null
dataset_files: null
revision: null
text_field: text
holdout_every: null
split_by_name: true
max_duplicates: 0.5
cache_dir: outputs/caches/${data.dataset}-${model.vocab_size}
tokenizer: train
tokenizer_revision: null
eos_token: <|endoftext|>
validation_tokens: 10000000
