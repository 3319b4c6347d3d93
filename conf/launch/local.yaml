# A job on this machine. Null for `slots` runs one job for each GPU at a time, or one where there is none.
slots: null
gpus: null
cpus: null
parallel: null
environment: {}
code_change: tell
detach: false
timeout_min: null
mem_gb: null
nodes: 1
tasks_per_node: 1
name: null
submitit_folder: null
stderr_to_stdout: false
