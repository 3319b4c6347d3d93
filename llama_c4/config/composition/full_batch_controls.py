"""Controls: the runs beside a full-batch run, each with its settings derived from that run's.

`control=NAME` is applied last: what is typed describes the full-batch run, and the control changes its trainer, data,
batch and budget. Learning rate and schedule stay. Epochs and the windows of records stretch with the budget, so
all runs are evaluated and recorded as often.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from fractions import Fraction
from typing import Any, Literal, get_args

from pydantic import ValidationError

from llama_c4.config.schema import DynamicsName, PositiveInt, frozen

TARGETS = ("total_tokens", "epoch_tokens")
UPDATES = ("total_updates", "epoch_updates")
PER_PARAMETER = ("tokens_per_parameter", "epoch_tokens_per_parameter")


@frozen
class Control:
    """What `conf/control/NAME.yaml` holds."""

    data: Literal["fixed", "fresh"]
    """The same set again and again, or the cache once."""
    batch_tokens: PositiveInt | None
    """Targets of an update, unless training.batch_tokens is typed; null takes those of the fixed set."""
    match: Literal["targets", "updates"]
    """What it has as many of as the full-batch run."""
    budget: PositiveInt
    """Times as many of them."""


def apply_control(name: str, settings: Mapping[str, Any], tree: dict[str, Any], typed: Collection[str]) -> list[str]:
    """Turn the settings of a full-batch run into those of its control, in place.

    Args:
        settings: Of the control; empty for the run itself.
        tree: Nested settings, with typed values in it. What is no number is left to the check of the schema.
    Returns:
        The faults.
    """
    if not settings:
        return []
    try:
        control = Control(**settings)
    except ValidationError as error:
        wrong = [(".".join(map(str, e["loc"])), e["msg"]) for e in error.errors(include_url=False)]
        return [f"conf/control/{name}.yaml: {key}: {reason}" for key, reason in wrong]
    data, training = tree["data"], tree["training"]
    full = data.get("fixed_tokens")
    if full is None:
        return [
            f"control={name} stands beside a run on a fixed set, and data.fixed_tokens=null; "
            "choose experiment=full_batch or trainer=full_batch, or set data.fixed_tokens=NUMBER"
        ]
    batch = training["batch_tokens"] if "training.batch_tokens" in typed else control.batch_tokens or full
    if all(type(value) is int and value > 0 for value in (full, batch)):
        updates = _stretch(training, control, batch_ratio=Fraction(batch, full))
        if "logging.log_every" not in typed and type(every := tree["logging"]["log_every"]) is int:
            tree["logging"]["log_every"] = math.ceil(every * updates)
        training["batch_tokens"] = batch
        data["fixed_tokens"] = full if control.data == "fixed" else None
        tree["trainer"] = {"name": "stochastic"}
        if control.data == "fresh" and "dynamics.token_losses" not in typed:  # those of a set
            tree["dynamics"]["token_losses"] = None
    return []


def drop_archive(tree: dict[str, Any], overridden: Collection[str], *, dynamics: str) -> None:
    """Turn off the dynamics archive and epoch checkpoints that a control inherits, in place.

    A control can have many times the updates of its full-batch run, so its archive would take terabytes.

    Args:
        overridden: Keys and config groups given on the command line; these are kept.
        dynamics: The selected file of the `dynamics` group.
    """
    if dynamics == "archive" and "dynamics" not in overridden:
        off: dict[str, Any] = {**dict.fromkeys(get_args(DynamicsName)), "on_event": []}
        tree["dynamics"].update({name: value for name, value in off.items() if f"dynamics.{name}" not in overridden})
    training = tree["training"]
    if "training.checkpoint_every_epochs" in overridden:
        return
    if "training.checkpoint_policy" not in overridden and training.get("checkpoint_policy") == "interval":
        training["checkpoint_policy"] = "final"
    if training.get("checkpoint_policy") != "interval":
        training["checkpoint_every_epochs"] = None


def _stretch(training: dict[str, Any], control: Control, *, batch_ratio: Fraction) -> Fraction:
    """Adapt budget and epochs, in whichever unit they are given; whole numbers are rounded up.

    Returns:
        How many times as many updates there are.
    """
    targets = control.budget * (batch_ratio if control.match == "updates" else Fraction(1))
    for keys, factor in ((TARGETS, targets), (UPDATES, targets / batch_ratio)):
        for key in keys:
            if type(training[key]) is int:
                training[key] = math.ceil(training[key] * factor)
    for key in PER_PARAMETER:
        if type(training[key]) in (int, float):
            training[key] = float(training[key] * targets)
    return targets / batch_ratio
