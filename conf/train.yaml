# The primary config. This folder holds all default values; llama_c4/config/schema/ has the types, bounds and
# descriptions. `preset` holds the published settings of a model size or packed topology. Other groups interpolate it,
# so command-line choices always take precedence. `topology` comes after `model` and `training` because its preset and
# budget override theirs. The topologies' presets are for 20M, so `model/_recipe` restores the preset of the other
# built-in Llama sizes. It matches by file name, not for a file that extends a size.
defaults:
  - optional _cli: hydra # in _plugins/, which only our own commands search
  - model: 20m
  - lr_schedule: cosine # before optim, so that an optimizer can select its schedule
  - optim: adamw
  - data: c4
  - loader: v2
  - training: default
  - topology: sync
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

preset:
  orthogonalize_in: {fastest: fastest} # by runtime.precision; float32 for all other values

run:
  output_dir: outputs
  name: null
  on_finished: refuse
  code_change: refuse
  debug: false
