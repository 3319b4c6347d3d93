"""List the settings in which the recipes of runs differ, whether users chose them or they are defaults."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from llama_c4.config.fields import get_legacy_defaults
from llama_c4.config.formatting import MISSING_VALUE_TEXT, format_setting
from llama_c4.studies.results.labels import find_differing_keys, spell_key
from llama_c4.studies.results.run_summary import RunSummary, defines_recipe


def find_recipe_differences(runs: Sequence[RunSummary]) -> dict[str, list[Any]]:
    """Map each recipe setting in which the runs differ to one JSON value per run; None if a run does not set it.

    Seeds are left out. The settings are followed by the sizes that derive from them: `parameters` and `token budget`.
    """
    is_full_batch = any(run.settings.get("trainer.name") == "full_batch" for run in runs)
    settings = [{**get_legacy_defaults(), **run.settings} for run in runs]
    keys = [key for key in find_differing_keys([run.settings for run in runs]) if defines_recipe(key, is_full_batch)]
    values = {spell_key(key): [run_settings.get(key) for run_settings in settings] for key in keys}
    sizes = {"parameters": [run.num_parameters for run in runs], "token budget": [run.total_targets for run in runs]}
    values |= {name: counts for name, counts in sizes.items() if len(set(counts) - {None}) > 1}
    differences = {key: row for key, row in values.items() if any(value not in (None, {}) for value in row)}
    return dict(json.loads(json.dumps(differences, default=str), parse_constant=str))  # strict JSON has no infinity


def format_differences(differences: Mapping[str, Sequence[Any]]) -> list[str]:
    """Format each difference as `optim.weight_decay: 0.1 → 0.0`, or with the distinct values of more than two runs."""
    lines = []
    for key, values in differences.items():
        texts = dict.fromkeys(MISSING_VALUE_TEXT if value is None else format_setting(value) for value in values)
        lines.append(f"{key}: {(' → ' if len(values) == 2 else ', ').join(texts)}")
    return lines
