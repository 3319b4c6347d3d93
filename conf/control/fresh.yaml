# Fresh (never repeated) data with the same batch size, learning rate and schedule.
data: fresh
batch_tokens: null
match: updates
budget: 1
