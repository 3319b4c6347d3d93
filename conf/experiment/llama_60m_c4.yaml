# @package _global_
# The Llama-60M benchmark of optimizer papers (GaLore, arXiv 2403.03507): 58,073,600 parameters, 10,000 updates of 512
# padded C4 documents. See docs/evaluation.md. Prepare the data first: llama-c4 prepare experiment=llama_60m_c4
defaults:
  - override /lr_schedule: cosine_zero_based

# This file fixes the model's shape. For another size, override the dimensions instead of selecting model=250m.
# With a local tokenizer file, also set model.vocab_size=32000 on the command line.
model:
  vocab_size: 32000 # without T5's 100 sentinel tokens
  context_length: 255 # a row of 256 tokens has 255 predicted tokens
  num_layers: 8
  hidden_size: 512
  num_heads: 8
  intermediate_size: 1376
  norm_eps: 1.0e-6
  tie_embeddings: false
  scale_residual_init: false
preset:
  lr: 0.001 # not tuned: the paper takes the best of five rates and does not name it
  beta1: 0.9
  beta2: 0.999
  batch_tokens: 130560 # 512 rows
  micro_batch_size: 128
optim:
  weight_decay: 0.0
  grad_clip: null
data:
  tokenizer: google-t5/t5-small # the same tokenizer.json as t5-base
  tokenizer_revision: df1b051c49625cf57a3d0d8d3863ed4d13564fe4
  eos_token: </s>
  padded_rows: true
  validation_tokens: 12976128 # 198 batches of 256 rows, about 10M tokens without padding
  cache_dir: outputs/caches/${data.name}-padded-${model.context_length}
training:
  total_updates: 10000
  tokens_per_parameter: null
  total_tokens: null
  epoch_updates: 1000
  epoch_tokens_per_parameter: null
  epoch_tokens: null
