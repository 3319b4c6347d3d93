# Run jobs on this machine. With `slots: null`, one job runs per GPU, or one at a time without a GPU.
slots: null
gpus: null  # per job, with one rank each
cpus: null  # per task
parallel: null
environment: {}
code_change: tell
detach: false
timeout_min: null
mem_gb: null
nodes: 1
tasks_per_node: 1  # ranks per job; 1 means one per GPU
name: null
submitit_folder: null
stderr_to_stdout: false
