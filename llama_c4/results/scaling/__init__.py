"""Predictions of the loss and best learning rate of a larger run: inputs, records, scores and output."""
