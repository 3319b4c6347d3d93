# Norms at every update, and occasional gradient noise and line probes. Adds a few percent to the run time.
defaults:
  - "off"

norms: 1
noise: 20
line: 100
