defaults:
  - _base
  - _self_

train_tokens: null
validation_tokens: null
shuffle_documents: 100000
shuffle_seed: 42
max_skipped: 0.01
longest_document: null
padded_rows: false
