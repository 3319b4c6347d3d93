# @package _global_
# Does seed variance come from the initialization or the data order? 5 x 5 seeds = 25 runs of the demo. To decompose the
# variance, run `python -m llama_c4.tools.physics.crossed_seeds outputs/demo_seeds`. Preregistered analysis: the share of each
# in the variance of the full validation loss, with 95% confidence intervals, from all 25 runs. A diverged run
# invalidates the study.
defaults:
  - override /experiment: demo

hydra:
  sweeper:
    params:
      runtime.seed: 1,2,3,4,5
      runtime.data_seed: 1,2,3,4,5

run:
  name: null
  output_dir: outputs/demo_seeds
