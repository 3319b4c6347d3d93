"""Identify the tokens on which a loss is measured, so that runs with different training data can be compared."""

from __future__ import annotations

from collections.abc import Sequence

from llama_c4.config.errors import DataError
from llama_c4.data.cache import TokenCache, identify_validation
from llama_c4.results.runs.run_summary import RunSummary


def identify_run_validations(runs: Sequence[RunSummary]) -> set[str | None]:
    """Identify the distinct validation tokens of some runs. None stands for unknown tokens."""
    started_runs = [run for run in runs if run.result or run.environment]
    run_by_cache = {_get_cache_identity(run): run for run in started_runs}
    return {_identify_run_validation(run) for run in run_by_cache.values()}


def _get_cache_identity(run: RunSummary) -> str | None:
    return run.environment.get("cache_identity") or run.result.get("cache_identity")


def _identify_run_validation(run: RunSummary) -> str | None:
    """Identify a run's validation tokens. An older run needs its cache, with just these tokens; otherwise None."""
    if recorded := run.environment.get("validation_identity"):
        return str(recorded)
    cache_dir = run.settings.get("data.cache_dir")
    if not isinstance(cache_dir, str):
        return None
    try:
        cache = TokenCache.open(cache_dir)
    except DataError:
        return None
    trained_on = _get_cache_identity(run)
    is_extended = trained_on in cache.ancestors
    has_same_length = run.result.get("num_targets") == cache.validation.num_targets
    if trained_on == cache.identity or (is_extended and has_same_length):
        return identify_validation(cache)
    return None
