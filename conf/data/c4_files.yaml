# C4's json.gz files from a local folder or glob: data.files=/path/to/en. For a local tokenizer, add
# data.tokenizer=/path/to/tokenizer.json
defaults:
  - _text
  - _self_

name: c4_files
files: null
validation_files: null
tokenizer: TinyLlama/TinyLlama-1.1B-intermediate-step-1431k-3T
tokenizer_revision: 59f6f375b26bde864a6ca194a9a3044570490064
eos_token: </s>
