"""Speed and memory measurements of training runs for the `llama-c4 benchmark*` commands."""
