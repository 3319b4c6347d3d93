# @package _global_
# Hydra's settings for our own commands. An application that extends train.yaml keeps Hydra's defaults instead.
defaults:
  - override /hydra/hydra_logging: none
  - override /hydra/job_logging: none

# A directory of "." means unset: run.output_dir and run.name determine the run folder.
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

        python train.py model=20m optim.lr=2e-3             select a model size and override a setting
        python train.py -m model=20m optim.lr=1e-3,2e-3     sweep over values, one run each
        python train.py --config-dir my/conf experiment=x   use the config file my/conf/experiment/x.yaml
        python train.py --resume outputs/RUN                resume a stopped run

      See docs/configuration.md for groups and overrides, and `llama-c4 --help` for the other commands.
    footer: |-
      Use --cfg job to print the config, --info to see how it is composed, and --hydra-help for Hydra's flags.
