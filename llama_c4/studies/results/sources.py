"""Relate runs to the checkpoints that they were initialized or branched from.

A run with a source gets the setting `training._source_` in place of the source's path and digest, so everything that
groups or labels runs by their settings distinguishes sources. For a branch, the setting ignores the trunk's seeds: the
same branch of several trunks is one recipe, and each trunk is one of its seeds.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace
from pathlib import PurePath
from typing import TYPE_CHECKING, Any

from llama_c4.config.formatting import escape_control_characters
from llama_c4.storage.checkpoint.json_records import Origin

if TYPE_CHECKING:
    from llama_c4.studies.results.run_summary import RunSummary

SEED_KEY, DATA_SEED = "runtime.seed", "runtime.data_seed"
SOURCE_KEY = "training._source_"
_BRANCH_KEY, _DIGEST_KEY = "training.branch_from", "training.source_digest"
STORED_SOURCE_KEYS = ("training.init_from", _BRANCH_KEY, _DIGEST_KEY)
_LABEL_DIGITS = 8


def get_seeds(settings: Mapping[str, Any]) -> Hashable:
    """Return the seed, or (seed, data seed) if the two differ."""
    seed, data_seed = settings.get(SEED_KEY), settings.get(DATA_SEED)
    seed = tuple(seed) if isinstance(seed, list) else seed
    return seed if data_seed in (None, seed) else (seed, data_seed)


def get_trunk_seeds(run: RunSummary) -> Hashable | None:
    """Return the seeds of the run at the root of a branch's ancestry, or None if the run is not a branch."""
    origin: Origin | None = run.origin
    seeds: Hashable | None = None
    if origin is None and run.other_settings.get(_BRANCH_KEY):  # the checkpoint is all that is known of the trunk
        return str(run.other_settings.get(_DIGEST_KEY))[:_LABEL_DIGITS]
    while origin is not None and origin.kind == "branch":
        seeds = get_seeds(origin.recipe or {})
        origin = origin.origin
    return seeds


def identify_source(settings: Mapping[str, Any], origin: Origin | None) -> str | None:
    """Compute a short hash of a run's source, or return None for a run that started from random weights."""
    digest = settings.get(_DIGEST_KEY)
    if origin is not None and origin.kind == "branch":
        parent = origin.recipe or {}
        recipe = {key: value for key, value in parent.items() if key not in (SEED_KEY, DATA_SEED, _DIGEST_KEY)}
        text = json.dumps([recipe, origin.targets, identify_source(parent, origin.origin)], sort_keys=True)
        digest = hashlib.sha256(text.encode()).hexdigest()
    return None if digest is None else str(digest)[:_LABEL_DIGITS]


def relate_runs(runs: Sequence[RunSummary]) -> list[RunSummary]:
    """Replace the hashes of the runs' sources with distinct names, and link each branch to its parent among `runs`."""
    hashes = [identify_source(run.other_settings, run.origin) for run in runs]
    origins: dict[str, list[Origin]] = {}
    for run, digest in zip(runs, hashes, strict=True):
        if digest is not None and run.origin is not None:
            origins.setdefault(digest, []).append(run.origin)
    names = {digest: _name_source(group) for digest, group in origins.items()}
    counts = Counter(names.values())
    names = {digest: name if counts[name] == 1 else f"{name}#{digest}" for digest, name in names.items()}
    by_id = {run.run_id: run for run in runs if run.run_id}
    related = []
    for run, digest in zip(runs, hashes, strict=True):
        if digest is not None:
            is_branch = run.origin is not None and run.origin.kind == "branch"
            parent = by_id.get(run.origin.run_id or "") if run.origin and is_branch else None
            run = replace(run, settings={**run.settings, SOURCE_KEY: names.get(digest, digest)}, parent=parent)
        related.append(run)
    return related


def _name_source(origins: Sequence[Origin]) -> str:
    """Name a source by its folder or Hub name, and a branch point by its update: `trunk@200`, or `trunk-s*@200`."""
    names = sorted({PurePath(origin.path or origin.source).name for origin in origins})
    name = names[0] if len(names) == 1 else f"{os.path.commonprefix(names)}*"  # noqa: RUF071 (not paths)
    return f"{name}@{origins[0].update}" if origins[0].kind == "branch" else name


def list_branch_warnings(runs: Sequence[RunSummary]) -> list[str]:
    """Warn about branches of one trunk that could be taken for independent runs."""
    groups: dict[tuple[str, Hashable], list[RunSummary]] = {}
    for run in runs:
        if run.is_branch:
            groups.setdefault((run.recipe, run.pairing_seed), []).append(run)
    dependent = next((group for group in groups.values() if len({get_seeds(run.settings) for run in group}) > 1), None)
    if groups and len(runs) > 1 and len({run.pairing_seed for run in runs}) == 1:
        dependent = dependent or list(runs)
    if dependent is None:
        return []
    warning = (
        f"runs that share a trunk, such as {dependent[0].name} and {dependent[1].name}, are not independent and count "
        "as one seed. For more seeds, branch from trunks with other seeds"
    )
    return [escape_control_characters(warning)]
