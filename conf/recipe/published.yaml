# @package _global_
# The published recipe: tied embeddings, AdamW and cosine decay. These are the defaults of the other groups.
