"""The published campaign of twelve runs: (size, lr, decay, beta2) → loss, and the promoted recipes."""

LOSSES = {
    ("20m", 0.001, 0.1, 0.95): 3.609748,
    ("20m", 0.003, 0.1, 0.95): 3.613574,
    ("20m", 0.001, 0.0, 0.95): 3.621143,
    ("20m", 0.003, 0.0, 0.95): 3.622036,
    ("20m", 0.0003, 0.1, 0.95): 3.742181,
    ("20m", 0.0003, 0.0, 0.95): 3.749784,
    ("50m", 0.001, 0.1, 0.99): 3.257811,
    ("50m", 0.003, 0.1, 0.99): 3.291123,
    ("50m", 0.001, 0.1, 0.95): 3.293054,
    ("50m", 0.003, 0.1, 0.95): 3.328142,
    ("90m", 0.001, 0.1, 0.99): 3.049379,
    ("90m", 0.003, 0.1, 0.99): 3.122935,
}
"""Full-validation loss in nats per token."""

TO_50M = [{"optim.lr": 0.001, "optim.weight_decay": 0.1}, {"optim.lr": 0.003, "optim.weight_decay": 0.1}]
TO_90M = [{**recipe, "optim.beta2": 0.99} for recipe in TO_50M]
