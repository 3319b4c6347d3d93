# Minibatches of the same fixed set, for the same number of updates: less compute.
data: fixed
batch_tokens: ${preset.batch_tokens}
match: updates
budget: 1
