"""Find the stored runs that an earlier version may have trained differently than the user's code specifies.

Only a run's recorded version, settings and source files decide, so no user code runs. Does not import torch.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError
from llama_c4.runtime.code_version import predates_version
from llama_c4.runtime.user_code.record import read_copy, read_versions
from llama_c4.runtime.user_code.syntax import list_used_names

_OPTIMIZER_KEY = re.compile(r"optim\.(groups\.[^.]+\.)?class_path")
_AFFECTS_TRAINING_KEY = re.compile(r"callbacks\.([^.]+)\.affects_training")

_MUON_OPTIONS = {
    *("momentum", "adjust_lr", "orthogonalize_in", "down_lr_ratio", "ns_steps"),
    *("nesterov", "ns_coefficients", "adjust_lr_fn"),  # as in torch.optim.Muon
}
_NORMUON_OPTIONS = _MUON_OPTIONS | {
    *("beta2", "momentum_start", "momentum_warmup_steps", "momentum_cooldown_start", "momentum_cooldown_steps"),
}
_ANVIL_OPTIONS = _NORMUON_OPTIONS | {"engage_step", "fast_beta", "slow_beta", "fast_weight"}
_IGNORED_OPTIONS = {
    "sgd": {"momentum"},
    "muon": _MUON_OPTIONS,
    "normuon": _NORMUON_OPTIONS,
    "anvil": _ANVIL_OPTIONS,
    "speedrun": _ANVIL_OPTIONS,
}
"""`optim.name` → the options that this optimizer did not read from its groups before version 0.21."""
_FORGOTTEN_OPTIONS = {"weight_decay", "momentum", "betas", "eps", "lr_ratio", "schedule_factor", "amsgrad", "maximize"}
"""The options that groups had before version 0.21, other than `lr`. A resume reset them."""


def predates_callback_checks(lineage: Sequence[Mapping[str, Any]]) -> bool:
    """Check whether a version before 0.21, which lost some changes by callbacks, trained a part of a run."""
    return predates_version(lineage, (0, 21))


def list_legacy_doubts(
    settings: Mapping[str, Any], lineage: Sequence[Mapping[str, Any]], folder: Path, *, continues: bool = False
) -> list[str]:
    """Describe each way in which an earlier version may have trained a run wrongly.

    Args:
        settings: Dotted key → value, from the run's config.yaml.
        lineage: The lines of the run's lineage.jsonl.
        folder: The run folder, which has the copy of its code.
        continues: True if training is about to continue from one of the run's checkpoints.
    """
    callbacks = []
    for key, affects_training in settings.items():
        match = _AFFECTS_TRAINING_KEY.fullmatch(key)
        if match and affects_training:
            callbacks.append(match[1])

    doubts: list[str] = []
    if predates_version(lineage, (0, 13)):
        doubts += _describe_doubts_before_0_13(settings, callbacks)
    if callbacks and predates_callback_checks(lineage):
        attempts = [line for line in lineage if "code_version" in line]
        has_resumed = continues or bool(attempts[-1].get("sequences"))  # a branch also starts from a checkpoint
        for name in callbacks:
            doubts += _describe_lost_changes(settings, folder, name, has_resumed=has_resumed)
    return doubts


def _describe_doubts_before_0_13(settings: Mapping[str, Any], callbacks: Sequence[str]) -> Iterator[str]:
    # The number of ranks is no criterion, because a run records it only for its last attempt.
    optimizers = [str(value) for key, value in settings.items() if value and _OPTIMIZER_KEY.fullmatch(key)]
    for class_path in dict.fromkeys(optimizers):
        if not class_path.startswith("torch.optim."):
            yield (
                f"a version before 0.13 trained {class_path} wrongly if it takes the weight decay from its "
                "constructor, keeps gradients (on several ranks, with a full batch or in a CUDA graph), assigns to "
                "p.data in a CUDA graph, or resumed with a state per rank (see the changelog)"
            )

    for name in callbacks:
        yield (
            f"a version before 0.13 trained wrongly if the callback {name} unfreezes a parameter that was "
            "constructed frozen, or keeps gradients on several ranks or with a full batch (see the changelog)"
        )


def _describe_lost_changes(
    settings: Mapping[str, Any], folder: Path, callback: str, *, has_resumed: bool
) -> Iterator[str]:
    """Describe the changes that a callback's code or arguments name, and that a version before 0.21 lost."""
    names = _list_recorded_names(settings, folder, f"callbacks.{callback}")
    optimizer = str(settings.get("optim.name"))
    problems = []

    ignored = names & _IGNORED_OPTIONS.get(optimizer, set())
    if ignored:
        problems.append(
            f"ignored it if the callback {callback} sets {_join(ignored)} in the groups of optim={optimizer}"
        )
    if {"kind", ".param_groups"} <= names and optimizer != "custom":
        problems.append(f"gave the groups no `kind`, by which the callback {callback} may select them")
    if has_resumed and (forgotten := (names & _FORGOTTEN_OPTIONS) - ignored):
        problems.append(f"saved no {_join(forgotten)} for a resume, if the callback {callback} set it only once")
    if ".state" in names and _has_second_optimizer(settings, folder):
        problems.append(f"ignored it if the callback {callback} clears or replaces entries of optimizer.state")
    if names & {"register_step_pre_hook", "register_optimizer_step_pre_hook"}:
        problems.append(f"showed unclipped sums of gradients to a step pre-hook of the callback {callback}")

    for problem in problems:
        yield f"a version before 0.21 {problem} (see the changelog)"


def _join(options: set[str]) -> str:
    return " or ".join(sorted(options))


def _has_second_optimizer(settings: Mapping[str, Any], folder: Path) -> bool:
    """Check for a group with its own class, or for torch's Muon or a subclass, which gets an AdamW added."""
    keys = [key for key, value in settings.items() if value and _OPTIMIZER_KEY.fullmatch(key)]
    if keys == ["optim.class_path"]:
        return "Muon" in _list_recorded_names(settings, folder, "optim")
    return bool(keys)


def _list_recorded_names(settings: Mapping[str, Any], folder: Path, section: str) -> set[str]:
    """List the names in a config section's target and arguments, and in the recorded code that these use."""
    words: set[str] = set()
    for key, value in settings.items():
        if key == f"{section}.class_path" or key.startswith(f"{section}.init_args"):
            words.update(re.findall(r"\w+", f"{key.removeprefix(section)} {value}"))

    sources: list[bytes] = []
    with suppress(CheckpointError):  # whatever reads the run reports a corrupt record
        for key, versions in read_versions(folder).items():
            if key == section or key.startswith(f"{section}."):
                for version in versions:
                    sources += read_copy(folder, version).sources.values()
    return set(list_used_names(tuple(sources), frozenset(words)))
