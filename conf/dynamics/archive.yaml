# All statistics, plus the files of the published full-batch run. Each gradient or update file takes two bytes per
# parameter.
defaults:
  - full

gradients: 1
updates: 1
token_losses: 10
