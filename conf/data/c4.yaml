# English C4 from the Hugging Face Hub. Only `llama-c4 prepare` needs the network.
defaults:
  - _text
  - _self_

name: c4
dataset: allenai/c4
dataset_config: en
revision: 1588ec454efa1a09f29cd18ddd04fe05fc8653a2
tokenizer: TinyLlama/TinyLlama-1.1B-intermediate-step-1431k-3T
tokenizer_revision: 59f6f375b26bde864a6ca194a9a3044570490064
eos_token: </s>
