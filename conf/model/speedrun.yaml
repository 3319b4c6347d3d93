# @package _global_
# NanoGPT speedrun record 360, as in the published full-batch run: 261,799,411 parameters, including 154,533,888 in
# value embeddings. Sequence packing fills rows of 49,152 tokens.
model:
  name: speedrun
  vocab_size: 50304 # GPT-2's 50,257 entries, padded
  context_length: 49152
  num_layers: 11
  num_heads: 6
  hidden_size: 768
  intermediate_size: 2816
  gate_size: 64
  short_window:
    positions: 640
    scale: 0.13
    grown_from: [128, 384]
  long_window:
    positions: 1408
    scale: 0.085
    grown_from: [384, 896]
  document_begin: 50256
  segment_cap: 2560

preset:
  lr: 0.0276
  beta1: 0.9
  beta2: 0.99
  batch_tokens: 393216
  micro_batch_size: 1
  packed_total_tokens: null
  packed_epoch_tokens: null
