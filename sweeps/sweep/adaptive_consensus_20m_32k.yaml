# @package _global_
# Does weaker mixing late in training help, and on which graph? 2 graphs x adaptive consensus on/off x 3 seeds = 12
# runs. The published study has 12 different runs, all with seed 42. Three are included here: both graphs without
# adaptive consensus, and the exponential graph with it. The other nine exclude embeddings from mixing or scale it per
# coordinate, which is not supported. The complete graph with adaptive consensus is a control that the study lacks.
# Published winner: the complete graph without adaptive consensus, loss 3.5799.
defaults:
  - override /model: 20m
  - override /topology: adaptive_consensus
  - override /lr_schedule: cosine_5pct

hydra:
  sweeper:
    params:
      topology.name: one_peer_exponential,complete
      topology.adaptive_consensus: null,{start_frac:0.25,p:2}
      runtime.seed: 42,43,44
