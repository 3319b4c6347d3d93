"""Speed and memory measurements of training runs, behind the `llama-c4 benchmark*` commands."""
