"""Check that a run's settings fit its source. Does not read the source or import torch."""

import os
from bisect import bisect_left
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, cast

from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import diff_settings, run_folder, select_settings
from llama_c4.config.param_groups import list_optimizer_classes
from llama_c4.config.schema import LlamaConfig, ModelConfig, RunConfig
from llama_c4.model.family import get_family
from llama_c4.run.checks.estimate import build_plan_without_schedule_checks
from llama_c4.storage.checkpoint.json_records import Origin
from llama_c4.training_plan import TrainingPlan

_OPTIMIZER_STATE = "the optimizer state would be meaningless"
_DATA_POSITION = "the data position would be meaningless"
_FIXED_IN_BRANCH = {
    "model.name": "the weights would not fit",
    "model.class_path": "the weights would not fit",
    "model.context_length": _DATA_POSITION,
    "model.param_roles.*": _OPTIMIZER_STATE,
    **dict.fromkeys(("model.parametrization", "model.base_*"), "the weights are scaled for the parent's value"),
    "optim.name": _OPTIMIZER_STATE,
    "optim.class_path": _OPTIMIZER_STATE,
    "optim.groups.*.class_path": _OPTIMIZER_STATE,
    "optim.window": _OPTIMIZER_STATE,
    "optim.*version": _OPTIMIZER_STATE,
    "trainer.name": _DATA_POSITION,
    "topology.num_workers": "each worker needs its own state",
    "topology.streams": _DATA_POSITION,
}
"""Pattern of the keys that a branch cannot change → the reason."""


def list_changes(config: RunConfig, parent: RunConfig) -> dict[str, str]:
    """Map each recipe setting that differs from the parent's to `key: parent's value → the run's value`."""
    changes = diff_settings(select_settings(parent, "recipe"), select_settings(config, "recipe"))
    changes.pop("training.source_digest", None)
    if parent.data.tokenizer_name == config.data.tokenizer_name:
        changes.pop("data.tokenizer", None)  # a local tokenizer is not in the recipe of a run with training.init_from
    return changes


def check_source_fits(config: RunConfig, origin: Origin, parent: RunConfig) -> None:
    """Raise ConfigError if the run cannot start from its source, whose config is `parent`."""
    subject = f"training.{origin.kind}_from={origin.source}"
    if origin.path is not None and run_folder(config).resolve().is_relative_to(origin.path):
        raise ConfigError(
            f"{subject}: the new run would be written to {run_folder(config)}, in the source's run folder. Set "
            "run.name=NAME, or run.name=null for a generated name."
        )

    source = Path(origin.source)
    folder = run_folder(config).resolve()
    paths = []
    if Path(source).exists():
        # The second path is that of a link, which would move with the folder.
        paths = [source.resolve(), source.parent.resolve() / source.name]
    if any(Path(os.path.normpath(path)).is_relative_to(folder) for path in paths):
        raise ConfigError(
            f"{subject}: the source is inside the new run's folder, {run_folder(config)}. Set another run.name, or "
            "run.name=null for a generated name."
        )

    if differences := _compare_architectures(config.model, parent.model):
        hint = "Use the source's model= choice and its values of these settings."
        if origin.recipe is None:  # a foreign model has no such choice
            hint = "Remove the settings that select this model; the source provides them."
        if list(differences) == ["model.tie_embeddings"] and not cast("LlamaConfig", config.model).tie_embeddings:
            hint += " recipe=modern unties the head; optim=muon_modern lr_schedule=linear_modern keeps it tied."
        listed = ", ".join(differences.values())
        raise ConfigError(f"{subject}: the architecture differs (source → run): {listed}. {hint}")

    if origin.kind == "init":
        return
    if conflicts := list(list_branch_conflicts(config, parent)):
        raise ConfigError(
            f"{subject}: a branch cannot change these settings (parent → branch):"
            + "".join(f"\n  {conflict}" for conflict in conflicts)
            + "\nRevert them, or use training.init_from to take only the weights."
        )
    plan = build_plan_without_schedule_checks(config)
    find_branch_update(plan, origin)  # raises if no update starts at the branch point


def check_inherited_paths(config: RunConfig, origin: Origin, parent: RunConfig) -> None:
    """Raise ConfigError if a new run has an argument by which its source's callback wrote into the source's folder."""
    folders = {run_folder(parent).resolve(), Path(origin.path or run_folder(parent))} - {run_folder(config).resolve()}
    for name in sorted(config.callbacks.keys() & parent.callbacks.keys()):
        inherited = set(_iter_paths(parent.callbacks[name].init_args, f"callbacks.{name}"))
        for key, path in _iter_paths(config.callbacks[name].init_args, f"callbacks.{name}"):
            if (key, path) in inherited and any(map(Path(path).resolve().is_relative_to, folders)):
                raise ConfigError(
                    f"{key}={path}: this is in the folder of {origin.source}, whose files the callback could "
                    f"overwrite. Set {key} to another place. In a branch, that restarts the callback, unlike a path "
                    "that it derives from run.folder."
                )


def _iter_paths(value: Any, key: str) -> Iterator[tuple[str, str]]:
    """Yield each string with a slash in a nested setting, after its dotted key."""
    if isinstance(value, str) and "/" in value:
        yield key, value
    elif isinstance(value, dict | list | tuple):
        for name, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _iter_paths(item, f"{key}.{name}")


def _compare_architectures(model: ModelConfig, source: ModelConfig) -> dict[str, str]:
    """Describe the differences that change a tensor, by key. A custom model's tensors are checked on loading."""
    old = get_family(source).shape_settings
    new = get_family(model).shape_settings
    if not old or not new:
        return {}
    if old["model.name"] != new["model.name"]:  # equal for Llama and its subclasses
        return diff_settings({"model.name": source.name}, {"model.name": model.name})
    return diff_settings(old, new)


def list_branch_conflicts(config: RunConfig, parent: RunConfig) -> Iterator[str]:
    """Describe each change from the parent's settings that a branch cannot make, with the reason."""
    fixed = dict(_FIXED_IN_BRANCH)
    if list_optimizer_classes(config.optim):
        fixed |= dict.fromkeys(("optim.groups.*.role", "optim.groups.*.pattern"), _OPTIMIZER_STATE)
    if "float64" in (config.runtime.precision, parent.runtime.precision):
        fixed["runtime.precision"] = "the tensors have another dtype"

    if config.data.loader == parent.data.loader == "v1" and config.data.fixed_tokens is None:
        old = build_plan_without_schedule_checks(parent).total_targets
        new = build_plan_without_schedule_checks(config).total_targets
        if old != new:
            yield f"the budget: {old} → {new} tokens (the data order of loader=v1 depends on it)"

    recipes = [select_settings(run, "recipe") for run in (parent, config)]
    for key, change in list_changes(config, parent).items():
        reasons = [reason for pattern, reason in fixed.items() if fnmatchcase(key, pattern)]
        if reasons and any(recipe.get(key) is not None for recipe in recipes):  # an absent key equals null
            yield f"{change} ({reasons[0]})"


def find_branch_update(plan: TrainingPlan, origin: Origin) -> int:
    """Count the updates of a branch's plan before the branch point.

    This is the parent's count, unless the batch size or the epoch length differs.

    Raises:
        ConfigError: The budget ends at or before the branch point, or no update starts there.
    """
    subject = f"training.branch_from={origin.source}: the checkpoint is at {origin.targets} tokens"
    if origin.targets >= plan.total_targets:
        raise ConfigError(
            f"{subject}, and the budget of {plan.total_targets} includes them, so nothing is left to train. Raise the "
            "budget, as with training.total_tokens, or name an earlier checkpoint."
        )

    sequences = origin.targets // plan.context_length
    index = bisect_left(range(plan.num_updates), sequences, key=lambda i: plan.update(i).first_sequence)
    if index == plan.num_updates or plan.update(index).first_sequence != sequences:
        raise ConfigError(
            f"{subject}, in the middle of an update at this batch size and evaluation interval. Set "
            f"training.batch_tokens to a divisor of {origin.targets}. Or allow short batches: set "
            f"training.epoch_tokens to {origin.targets} or a divisor of it, with training.epoch_boundary=exact."
        )
    return index
