# AdamW whose stored moments are updated once per window of updates. A window of 1 is plain AdamW.
defaults:
  - adamw
  - _self_

name: accum_adamw
window: 4
