"""Count the training FLOPs of stored runs, for the x axis of a figure."""

from typing import NamedTuple

from llama_c4.results.runs.run_summary import RunSummary


class FlopCount(NamedTuple):
    """The FLOPs of all forward and backward passes. `is_exact` is False for an estimate."""

    per_token: int
    is_exact: bool


def count_flops(run: RunSummary) -> FlopCount | None:
    """Count a run's FLOPs per token. Return None if it has no valid config, as another program's run."""
    if run.flops_per_token is None:
        return None
    return FlopCount(round(run.flops_per_token * run.passes_per_update), run.has_exact_flops)
