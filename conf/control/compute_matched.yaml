# Minibatches of the same fixed set, for the same total tokens: equal compute, more updates.
data: fixed
batch_tokens: ${preset.batch_tokens}
match: targets
budget: 1
