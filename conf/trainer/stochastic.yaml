# Minibatch training: each update takes the next training.batch_tokens targets of the stream.
name: stochastic
