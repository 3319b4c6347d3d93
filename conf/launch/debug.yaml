# Run jobs in the submitting process.
code_change: tell
# A job has one rank per GPU, or without GPUs one per task.
gpus: null
nodes: 1
tasks_per_node: 1
