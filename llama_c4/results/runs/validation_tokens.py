"""Identify the tokens on which a loss is measured, so that runs with different training data can be compared."""

from collections.abc import Sequence

from llama_c4.config.errors import DataError
from llama_c4.config.formatting import escape_control_characters
from llama_c4.data.cache import TokenCache, identify_validation
from llama_c4.results.runs.run_summary import RunSummary


def identify_run_validations(runs: Sequence[RunSummary]) -> set[str | None]:
    """Identify the distinct validation tokens of some runs. None stands for unknown tokens."""
    started_runs = [run for run in runs if run.result or run.environment]
    run_by_cache = {_get_cache_identity(run) or _get_recorded_identity(run): run for run in started_runs}
    return {_identify_run_validation(run) for run in run_by_cache.values()}


def split_by_validation(runs: Sequence[RunSummary]) -> dict[str, list[RunSummary]]:
    """Group runs by their recorded validation tokens, under a short hash. Reads no token cache.

    Unless some tokens are known to differ, all runs are one group, named "". Otherwise, the started runs whose tokens
    no run has recorded are the group "unknown".
    """
    recorded = [run for run in runs if _get_recorded_identity(run)]
    if not _are_known_to_differ(recorded):
        return {"": list(runs)}
    by_cache = {_get_cache_identity(run): _get_recorded_identity(run) for run in recorded if _get_cache_identity(run)}
    groups: dict[str, list[RunSummary]] = {}
    for run in runs:
        identity = _get_recorded_identity(run) or by_cache.get(_get_cache_identity(run), "unknown")
        if not run.result and not run.environment:  # it has no loss, so it needs no group of its own
            identity = _get_recorded_identity(recorded[-1])
        groups.setdefault(identity, []).append(run)
    short_names = {identity[:8]: group for identity, group in groups.items()}
    return short_names if len(short_names) == len(groups) else groups


def describe_mixed_validation(runs: Sequence[RunSummary]) -> str:
    """State that some runs have different validation tokens, with an example of each; "" unless that is known."""
    groups = split_by_validation([run for run in runs if _get_recorded_identity(run)])
    if len(groups) == 1:
        return ""
    examples = escape_control_characters("; ".join(f"{len(group)} like {group[0].name}" for group in groups.values()))
    return f"the runs have different validation tokens ({examples}), so their losses are not comparable"


def _are_known_to_differ(runs: Sequence[RunSummary]) -> bool:
    """Compare recorded identities. Other shard or row lengths change the hash of the same tokens, but not the sizes."""
    if len(set(map(_get_recorded_identity, runs))) < 2:
        return False
    identities_by_layout: dict[tuple[object, ...], set[str]] = {}
    sizes = set()
    for run in runs:
        identity = _get_recorded_identity(run)
        row_length = identity.split("-")[2:]  # HASH-VOCABULARY-ROW_LENGTH
        layout = (run.settings.get("data.shard_tokens"), *row_length)
        identities_by_layout.setdefault(layout, set()).add(identity)
        if num_targets := run.result.get("num_targets"):
            sizes.add((num_targets, run.settings.get("model.vocab_size")))
    return len(sizes) > 1 or any(len(identities) > 1 for identities in identities_by_layout.values())


def _get_recorded_identity(run: RunSummary) -> str:
    return str(run.environment.get("validation_identity") or "")


def _get_cache_identity(run: RunSummary) -> str | None:
    return run.environment.get("cache_identity") or run.result.get("cache_identity")


def _identify_run_validation(run: RunSummary) -> str | None:
    """Identify a run's validation tokens. An older run needs its cache, with just these tokens; otherwise None."""
    if recorded := _get_recorded_identity(run):
        return recorded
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
