# FineWeb-Edu (educational English web pages): the sample of 10 billion tokens.
defaults:
  - hub
  - _self_

dataset: HuggingFaceFW/fineweb-edu
dataset_config: sample-10BT
cache_dir: outputs/caches/fineweb_edu-${model.vocab_size}
