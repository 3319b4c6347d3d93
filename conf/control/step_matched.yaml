# Minibatches of the same fixed set, for the same number of updates: less compute.
# The updates are those of the full-batch run, even if the command does not select trainer=full_batch.
data: fixed
batch_tokens: ${preset.batch_tokens}
match: updates
budget: 1
