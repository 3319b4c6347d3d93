# The offline sample corpus: a toy with about 2.7 million tokens of formal English. A tokenizer is trained on it.
defaults:
  - _text
  - _self_

name: sample
cache_dir: outputs/caches/sample-${model.vocab_size}
tokenizer: train
tokenizer_revision: null
eos_token: <|endoftext|>
shard_tokens: 524288
document_bytes: 2000
holdout_every: 20
