# TinyStories: short stories in a young child's vocabulary, half a billion tokens.
defaults:
  - hub
  - _self_

dataset: roneneldan/TinyStories
cache_dir: outputs/caches/tinystories-${model.vocab_size}
