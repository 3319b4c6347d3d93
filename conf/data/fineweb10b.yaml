# Token files of kjj0/fineweb10B-gpt2, with the NanoGPT speedrun's sequence packing: data.files=FOLDER.
defaults:
  - _base
  - _self_

name: fineweb10b
cache_dir: outputs/caches/fineweb10b-${model.context_length}
files: null
validation_files: null
raw_tokens: false
document_begin: 50256
longest_document: 3072
train_tokens: null
validation_tokens: 10485760
