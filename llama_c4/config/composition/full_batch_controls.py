"""Control runs: baselines whose settings are derived from a full-batch run.

A full-batch run computes every gradient on the same training subset, the *fixed set*. A control uses mini-batches, or
data that never repeats, instead. The overrides describe the full-batch run. `control=NAME` is applied last and changes
the trainer, data, batch size and token budget. The learning rate and schedule stay the same. The epoch length and
logging interval scale with the budget, and are rounded up.
That can give fewer evaluations.

A control ignores `training.batch_tokens` in a file. There, `preset.batch_tokens` sets the model's default instead.
"""

import math
from collections.abc import Collection, Mapping
from fractions import Fraction
from typing import Any, Literal

from pydantic import ValidationError

from llama_c4.config.schema import DYNAMICS_NEEDS, PositiveInt, frozen
from llama_c4.config.validation.messages import translate_validation_error

_TARGET_KEYS = ("total_tokens", "epoch_tokens")
_UPDATE_KEYS = ("total_updates", "epoch_updates")
_PER_PARAMETER_KEYS = ("tokens_per_parameter", "epoch_tokens_per_parameter")


@frozen
class Control:
    """The contents of `conf/control/NAME.yaml`."""

    data: Literal["fixed", "fresh"]
    """`fixed` repeats the fixed set; `fresh` makes one pass over the token cache."""
    batch_tokens: PositiveInt | None
    """Tokens per update, unless training.batch_tokens is overridden. null uses the size of the fixed set."""
    match: Literal["targets", "updates"]
    """The quantity that equals the full-batch run's: the number of training tokens (`targets`) or of updates."""
    budget: PositiveInt
    """Multiplier on the matched number of tokens or updates."""


def apply_control(
    name: str, settings: Mapping[str, Any], tree: dict[str, Any], overridden: Collection[str]
) -> list[str]:
    """Turn the settings of a full-batch run into the settings of its control, in place.

    Args:
        name: The selected file of the `control` group.
        settings: The control's settings; empty for the full-batch run itself.
        tree: Nested settings, with overrides applied. Non-numeric values are left for schema validation to report.
        overridden: Keys and config groups given on the command line.

    Returns:
        Error messages.
    """
    if not settings:
        return []
    try:
        control = Control(**settings)
    except ValidationError as error:
        messages = translate_validation_error(error, Control, settings)
        return [f"conf/control/{name}.yaml: {message}" for message in messages.values()]

    data = tree["data"]
    training = tree["training"]
    fixed_tokens = data.get("fixed_tokens")
    if fixed_tokens is None:
        return [
            f"control={name}: needs a run on a fixed set, but data.fixed_tokens=null. "
            "Select experiment=full_batch or trainer=full_batch, or set data.fixed_tokens=NUMBER."
        ]
    if "training.batch_tokens" in overridden:
        batch_tokens = training["batch_tokens"]
    else:
        batch_tokens = control.batch_tokens or fixed_tokens
    if not all(type(value) is int and value > 0 for value in (fixed_tokens, batch_tokens)):
        return []

    update_ratio = _scale_budget(training, control, batch_ratio=Fraction(batch_tokens, fixed_tokens))
    if "logging.log_every" not in overridden:
        log_every = tree["logging"]["log_every"]
        if type(log_every) is int:
            tree["logging"]["log_every"] = math.ceil(log_every * update_ratio)

    training["batch_tokens"] = batch_tokens
    data["fixed_tokens"] = fixed_tokens if control.data == "fixed" else None
    tree["trainer"] = {"name": "stochastic"}
    if control.data == "fresh" and "dynamics.token_losses" not in overridden:  # it needs a fixed set
        tree["dynamics"]["token_losses"] = None
    return []


def drop_archive(tree: dict[str, Any], overridden: Collection[str], *, dynamics: str) -> None:
    """Stop a control run from saving the gradients, updates and epoch checkpoints that its full-batch run saves.

    A control can have many times more updates than its full-batch run, so these files would take terabytes.

    Args:
        tree: Nested settings; modified in place.
        overridden: Keys and config groups given on the command line, which keep their values.
        dynamics: The selected file of the `dynamics` group.
    """
    if dynamics == "archive" and "dynamics" not in overridden:
        disabled_measurements: dict[str, Any] = {**dict.fromkeys(DYNAMICS_NEEDS), "on_event": []}
        for name, value in disabled_measurements.items():
            if f"dynamics.{name}" not in overridden:
                tree["dynamics"][name] = value

    training = tree["training"]
    if "training.checkpoint_every_epochs" in overridden:
        return
    if "training.checkpoint_policy" not in overridden and training.get("checkpoint_policy") == "interval":
        training["checkpoint_policy"] = "final"
    if training.get("checkpoint_policy") != "interval":
        training["checkpoint_every_epochs"] = None


def _scale_budget(training: dict[str, Any], control: Control, *, batch_ratio: Fraction) -> Fraction:
    """Scale the token budget and the epoch length in whichever unit they are given, rounding integers up.

    Args:
        training: The `training` section; modified in place.
        control: The control's settings.
        batch_ratio: The control's batch size divided by the full-batch run's.

    Returns:
        The ratio of the control's number of updates to the full-batch run's.
    """
    token_ratio = Fraction(control.budget)
    if control.match == "updates":
        token_ratio *= batch_ratio
    update_ratio = token_ratio / batch_ratio

    for keys, factor in ((_TARGET_KEYS, token_ratio), (_UPDATE_KEYS, update_ratio)):
        for key in keys:
            if type(training[key]) is int:
                training[key] = math.ceil(training[key] * factor)
    for key in _PER_PARAMETER_KEYS:
        if type(training[key]) in (int, float):
            training[key] = float(training[key] * token_ratio)
    return update_ratio
