"""Select the epochs to checkpoint under `training.checkpoint_policy`. Does not import torch."""

from __future__ import annotations

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import TrainingConfig


def select_checkpoint_epochs(training: TrainingConfig, *, num_epochs: int) -> tuple[int, ...]:
    """Return the epochs (1-based) after which an epoch checkpoint is saved.

    The `interval` policy selects every n-th epoch and the last epoch. `explicit` selects the listed epochs. `final` and
    `none` select no epoch.

    Raises:
        ConfigError: The explicit list is empty or contains an epoch beyond the end of the run.
    """
    if training.checkpoint_policy == "interval":
        interval = training.checkpoint_every_epochs or 1
        return tuple(sorted({*range(interval, num_epochs + 1, interval), num_epochs}))
    if training.checkpoint_policy == "explicit":
        epochs = tuple(sorted(set(training.checkpoint_epochs or ())))
        if not epochs or epochs[-1] > num_epochs:
            raise ConfigError(
                f"training.checkpoint_epochs={list(epochs)}: expected at least one epoch, and none beyond the run's "
                f"last epoch ({num_epochs})."
            )
        return epochs
    return ()
