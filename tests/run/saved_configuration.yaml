model: {name: llama, vocab_size: 4096, context_length: 32, num_layers: 1, hidden_size: 32, num_heads: 2, intermediate_size: 64, rope_theta: 10000.0, norm_eps: 1.0e-05, init_std: 0.02, document_end: null, segment_cap: null, window_blocks: null}
optim: {name: adamw, lr: 0.004, beta1: 0.9, beta2: 0.98, eps: 1.0e-08, weight_decay: 0.1, grad_clip: 1.0}
lr_schedule: {name: cosine, warmup_steps: 2, warmup_fraction: null, min_lr_ratio: 0.1}
data: {cache_dir: cache, loader: v2, shuffle_group_size: 2, buffer_size_mib: null, prefetch: true, fixed_tokens: null, shard_tokens: 1048576, prepare_processes: null, name: markov, successors: 8, chain_seed: 42, train_tokens: 8388608, validation_tokens: 262144}
topology: {name: sync}
trainer: {name: stochastic}
training:
  tokens_per_parameter: null
  total_tokens: 5120
  total_updates: null
  epoch_tokens_per_parameter: null
  epoch_tokens: 1280
  epoch_updates: null
  epoch_boundary: exact
  batch_tokens: 256
  micro_batch_size: 4
  checkpoint_policy: final
  checkpoint_every_epochs: null
  checkpoint_epochs: null
  rescue: {every_minutes: 10.0}
  extend: false
  stop_after_minutes: null
evaluation: {subset_blocks: 8, subset_seed: 12345, sampled_train_tokens: null, batch_size: 8, full_at_end: false, per_worker: auto, forward_tolerance: null}
dynamics:
  norms: 1
  noise: 5
  line: 10
  curvature: null
  blocks: null
  sharpness: null
  spectrum: null
  singular_values: null
  gradients: null
  updates: null
  token_losses: null
  on_event: []
  loss_spike: 0.5
  probe_sequences: 64
  probe_batch_size: 4
  stored_dtype: bfloat16
runtime: {seed: 42, precision: auto, deterministic: false, device: auto, compile: false, compile_mode: default, cuda_graph: false, attention: auto, loss: auto, optimizer_kernel: auto, processes: 1, threads: 1, tuned_for: null, allocator: auto}
logging:
  log_every: 20
  progress: auto
  wandb:
    mode: 'off'
    project: llama-c4
    entity: null
    group: null
    tags: []
run: {output_dir: outputs, name: old1, on_finished: refuse}
