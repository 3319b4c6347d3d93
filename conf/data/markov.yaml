# A synthetic Markov chain over token ids. Its entropy rate is a lower bound on the expected validation loss.
defaults:
  - _base
  - _self_

name: markov
cache_dir: outputs/caches/markov-${model.vocab_size}
shard_tokens: 1048576
successors: 8
chain_seed: 42
train_tokens: 8388608
validation_tokens: 262144
