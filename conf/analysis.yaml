# Defaults of `llama-c4 analyse`. Override them with analysis.KEY=VALUE.
measures: [curvature]
seed: 0
batch_size: null
probe_sequences: 64
context_length: null
probe_set: null
eigenvalues: 3
tolerance: 0.001
max_products: 60
density_samples: 4
density_steps: 30
epochs: [seen]
updates: null
noise_samples: 32
random_samples: 32
consensus: true
directions_at_once: 16
