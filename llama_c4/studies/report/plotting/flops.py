"""Count the training FLOPs of stored runs, for the x axis of a figure."""

from __future__ import annotations

from typing import NamedTuple

from llama_c4.config.errors import ConfigError
from llama_c4.config.stored import load_config
from llama_c4.model.family import get_family
from llama_c4.studies.results.run_summary import RunSummary


class FlopCount(NamedTuple):
    """The FLOPs of all forward and backward passes. `is_exact` is False for the rule of thumb of a custom model."""

    per_token: int
    is_exact: bool


def count_flops(run: RunSummary) -> FlopCount | None:
    """Count a run's FLOPs per token. Return None if it has no valid config, as another program's run."""
    try:
        family = get_family(load_config(run.path).model)
        return FlopCount(round(family.flops_per_token * run.passes_per_update), family.has_exact_costs)
    except ConfigError:
        return None
