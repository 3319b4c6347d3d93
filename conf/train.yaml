# The primary config: the default choice of each config group, and the settings that belong to no group.
# Select another choice as in `model=50m`, or set a key as in `optim.lr=1e-3`.
# This folder holds all default values; llama_c4/config/schema/ has the types, bounds and descriptions.
defaults:
  - optional _cli: hydra # in _plugins/, which only our own commands search
  - model: 20m
  - lr_schedule: cosine # before optim, so that an optimizer can select its schedule
  - optim: adamw
  - data: c4
  - loader: v2
  - training: default
  # After `model` and `training`, because a topology's preset and budget override theirs.
  - topology: sync
  # The topologies' presets are for 20M, so this restores the preset of the other built-in Llama sizes.
  # It matches by file name, not for a file that extends a size.
  - optional model/_recipe@preset: ${model}
  - evaluation: default
  - logging: default
  - logger: null
  - trainer: stochastic
  - dynamics: "off"
  - aux_losses: none
  - callbacks: none
  - runtime: auto
  - _self_
  - recipe: published
  - experiment: null
  - sweep: null
  - control: none

# The published settings of a model size or packed topology. Other groups interpolate them, so command-line choices
# always take precedence.
preset:
  orthogonalize_in: {fastest: fastest} # by runtime.precision; float32 for all other values

run:
  output_dir: outputs
  name: null
  on_finished: refuse
  code_change: refuse
  debug: false
  accept_unscheduled: false
