defaults:
  - train # llama_c4's primary config
  - _self_

hydra:
  searchpath: [pkg://llama_c4.conf, pkg://llama_c4.sweeps]

run:
  on_finished: skip

prompt: My fellow citizens # a setting of this application
