# @package _global_
# Hydra's settings for our own commands. An application that extends train.yaml keeps Hydra's defaults instead.
defaults:
  - override /hydra/hydra_logging: none
  - override /hydra/job_logging: none

# A directory of "." is not set: run.output_dir and run.name determine the run folder.
hydra:
  run:
    dir: .
  sweep:
    dir: .
    subdir: .
  job:
    name: train
    chdir: false
  help:
    app_name: train.py
    header: |
      ${hydra.help.app_name} is powered by Hydra. It trains a model:

        python train.py model=20m optim.lr=2e-3             a size by its name, a setting by its key
        python train.py -m model=20m optim.lr=1e-3,2e-3     a sweep: a run for each value
        python train.py --config-dir my/conf experiment=x   the settings in my/conf/experiment/x.yaml
        python train.py --resume outputs/RUN                on from where a run was stopped

      docs/configuration.md explains groups and keys; `llama-c4 --help` lists the other commands.
    footer: |-
      --cfg job prints the configuration of a command, --info how it is composed, --hydra-help Hydra's flags.
