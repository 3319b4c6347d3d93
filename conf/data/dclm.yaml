# DCLM-Baseline (filtered English web pages): one of its 100 parts, about 40 billion tokens.
defaults:
  - hub
  - _self_

dataset: mlfoundations/dclm-baseline-1.0-parquet
dataset_files: filtered/*/*/processed_data/global-shard_01_of_10/local-shard_0_of_10/*.parquet
cache_dir: outputs/caches/dclm-${model.vocab_size}
