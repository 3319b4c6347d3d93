# What is trained, on what, how and where. Every number of the project has its one home in this folder; the types,
# units, bounds and meanings stand in llama_c4/config/schema.py. `preset` holds what a size or a packed topology brings
# as its published recipe; other groups refer to it, so that a choice on the command line always wins. The topology
# stands behind the model and the training, because its recipe and its budget win over theirs.
defaults:
  - optional _cli: hydra # in _plugins/, which only our own commands search
  - model: 20m
  - optim: adamw
  - lr_schedule: cosine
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
  - runtime: auto
  - _self_
  - experiment: null
  - sweep: null
  - control: none

run:
  output_dir: outputs
  name: null
  on_finished: refuse
