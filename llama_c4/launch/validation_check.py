"""Check that the rivals in a study, a campaign or a search will be scored on the same validation tokens."""

from collections.abc import Mapping, Sequence
from contextlib import suppress

from llama_c4.config.errors import DataError
from llama_c4.data.cache import TokenCache, identify_validation
from llama_c4.launch.settings.world_size import PlannedJob


def list_token_mismatches(names: Mapping[str, str]) -> list[str]:
    """Compare token caches with the first that can be opened. `names` maps each `data.cache_dir` to its rival."""
    if len(names) < 2:
        return []
    caches = {}
    for cache_dir in names:
        with suppress(DataError):  # the checks of the runs report it, with the command that prepares it
            caches[cache_dir] = TokenCache.open(cache_dir)

    first_dir = next(iter(caches), "")
    return [
        f"data.cache_dir={cache_dir}: {names[cache_dir]} needs the validation tokens of {names[first_dir]}, in "
        f"{first_dir}. Prepare both caches with the same tokenizer, validation text, data.validation_tokens and "
        "data.shard_tokens."
        for cache_dir, cache in caches.items()
        if _have_different_tokens(cache, caches[first_dir])
    ]


def list_ranking_errors(runs: Sequence[PlannedJob]) -> list[str]:
    """Return one error if some planned runs cannot be ranked by their losses."""
    first_runs: dict[str, PlannedJob] = {}
    for run in runs:
        first_runs.setdefault(run.config.data.cache_dir, run)
    names = {}
    for cache_dir, run in first_runs.items():
        differing = [
            text for text in run.overrides if any(text not in other.overrides for other in first_runs.values())
        ]
        names[cache_dir] = " ".join(differing) or run.label
    mismatches = list_token_mismatches(names)
    hint = "To compare tokenizers, train a plain sweep, and read bits_per_byte in each run's result.json."
    return [f"{mismatches[0]} {hint}"] if mismatches else []


def _have_different_tokens(first: TokenCache, second: TokenCache) -> bool:
    row_lengths = {first.validation.fixed_context_length, second.validation.fixed_context_length}
    if len(row_lengths - {None}) == 2:  # rows of two lengths have different hashes even for the same tokens
        return first.vocab_size != second.vocab_size or first.validation.num_targets != second.validation.num_targets
    return identify_validation(first) != identify_validation(second)
