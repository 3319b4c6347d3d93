# The sample corpus with sequence packing, as in `fineweb10b`: each row starts at a document boundary.
defaults:
  - sample
  - _self_

cache_dir: outputs/caches/sample_rows-${model.vocab_size}-${model.context_length}
longest_document: 512
