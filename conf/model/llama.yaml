# Settings shared by all Llama sizes.
name: llama
vocab_size: 32000
context_length: 1024
rope_theta: 10000.0
norm_eps: 1.0e-5
init_std: 0.02
document_end: null
segment_cap: null
window_blocks: null
num_kv_heads: null
head_dim: null
tie_embeddings: true
qk_norm: false
rope_scaling: null
scale_residual_init: true
embedding_init_std: null
head_init_std: null
