# The fastest precision that the machine has, also on a CPU. Results therefore depend on the machine.
defaults:
  - auto
  - _self_

precision: fastest
