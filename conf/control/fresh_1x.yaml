# Ordinary training as a baseline: minibatches of fresh data, for the same number of updates.
data: fresh
batch_tokens: ${preset.batch_tokens}
match: updates
budget: 1
