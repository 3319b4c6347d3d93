# Token files of nanoGPT or llm.c, read as one stream as in those programs: data.files=FOLDER.
defaults:
  - fineweb10b
  - _self_

cache_dir: outputs/caches/tokens-${model.vocab_size}
document_begin: null
longest_document: null
validation_tokens: null
