# Token files of nanoGPT or llm.c, or Parquet and Arrow rows with input_ids, read as one stream: data.files=FOLDER.
defaults:
  - fineweb10b
  - _self_

cache_dir: outputs/caches/tokens-${model.vocab_size}
document_begin: null
longest_document: null
validation_tokens: null
