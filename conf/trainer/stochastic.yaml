# Minibatch training: each update takes the next training.batch_tokens tokens of the stream.
name: stochastic
