"""Locate and read a run's losses on token caches that it was not trained on, such as a test set.

They are kept apart from the run's own validation, in `other_caches/DIGEST/` of the run folder, where DIGEST identifies
the validation tokens. That folder has its own `evaluations.jsonl` and `validation_sums/`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import quote_path
from llama_c4.data.cache import TokenCache
from llama_c4.storage.metrics.readers import read_lines
from llama_c4.studies.results.final_losses import format_evaluate_command
from llama_c4.studies.results.run_summary import Metrics, RunSummary

OTHER_CACHES_FOLDER = "other_caches"


def get_results_folder(run_dir: Path, cache: TokenCache) -> Path:
    """Return the folder for a run's losses on another cache. Moving the cache or adding training tokens keeps it."""
    digest = hashlib.sha256("".join(shard.sha256 for shard in cache.validation.shards).encode()).hexdigest()
    return run_dir / OTHER_CACHES_FOLDER / digest[:16]


def select_cache_losses(runs: Sequence[RunSummary], cache: TokenCache) -> list[RunSummary]:
    """Replace each run's final loss by its loss on a cache. A run that was validated on that cache keeps its own loss.

    Raises:
        CheckpointError: The final weights of a finished run were not evaluated on the cache.
    """
    selected = [_select_losses(run, cache) for run in runs]
    if command := format_evaluate_command(selected):
        raise CheckpointError(
            f"--cache {cache.path}: some runs have no loss of their final weights on this cache, at their own context "
            f"length. Run `{command} data.cache_dir={quote_path(cache.path)}`."
        )
    return selected


def _select_losses(run: RunSummary, cache: TokenCache) -> RunSummary:
    is_own_cache = run.result.get("cache_identity") in {cache.identity, *cache.ancestors}
    num_targets = cache.validation.num_targets
    if is_own_cache and run.result.get("num_targets") == num_targets:
        return run
    errors = [*run.faults]
    # The validation split of the run's own cache may have been extended since training.
    folder = run.path if is_own_cache else get_results_folder(run.path, cache)
    evaluations = read_lines(folder / "evaluations.jsonl", errors)
    own_kinds = ("validation", "final_validation")
    return replace(
        run,
        result={**run.result, "loss": None},
        metrics=Metrics(lambda _: (r for r in run.metrics.read() if r.get("kind") not in own_kinds), []),
        evaluations=tuple(record for record in evaluations if record.get("num_targets") == num_targets),
        faults=tuple(errors),
    )
