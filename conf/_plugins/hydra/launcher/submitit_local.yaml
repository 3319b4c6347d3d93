# hydra-submitit-launcher's keys, run by llama_c4's local queue. See docs/reference/settings.md.
_target_: hydra_plugins.llama_c4_launcher.LocalLauncher

timeout_min: null  # the plugin's default of 60 would stop long runs, and local jobs are not requeued
# A run gets one rank per GPU; without GPUs, tasks_per_node ranks.
nodes: 1
tasks_per_node: 1
gpus_per_node: null
cpus_per_task: null
mem_gb: null

name: ${hydra.job.name}
submitit_folder: null
stderr_to_stdout: false
