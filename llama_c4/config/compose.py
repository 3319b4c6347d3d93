"""Overrides → `RunConfig`.

Hydra composes the groups of `conf/`; the keys from the command line are set over the result before interpolations are
resolved, so that a choice of the user always wins. The plain tree is then checked against schema and rules, all faults
at once. After that a configuration is a frozen tree of dataclasses, and nobody sees OmegaConf again.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import os
import pickle
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple, cast

from hydra import compose
from hydra.errors import HydraException
from omegaconf import DictConfig, ListConfig, OmegaConf
from omegaconf.errors import InterpolationToMissingValueError, MissingMandatoryValue, OmegaConfBaseException

from llama_c4.config.choices import fault_of_choice
from llama_c4.config.conf_files import CONTROL, WIDEN, group_choices
from llama_c4.config.control import apply_control, drop_archive
from llama_c4.config.described import CUT, described
from llama_c4.config.dotted import at, flat, put
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import added_settings, coerce_value, leaf_of, leaves, nullable_branches
from llama_c4.config.grammar import parse_values, unreadable
from llama_c4.config.hydra_files import hydra_started, noting_cache
from llama_c4.config.overrides import Override, Request, read_overrides
from llama_c4.config.own_folders import NO_FILES, OwnFiles, own_files, split_folders
from llama_c4.config.schema import RunConfig
from llama_c4.config.validate import Tree, TreeCheck
from llama_c4.config.wording import show
from llama_c4.config.wording import typed as typed_value
from llama_c4.config.workers import follow_batch
from llama_c4.config.yaml_text import parse_tree, read_tree, write_tree

FIT_MICRO_BATCH = "runtime.fit_micro_batch"
# Settings in which a leading `~` means the home folder: the shell does not expand it behind `=`.
PATH_KEYS = (
    "data.cache_dir",
    "data.dataset",
    "data.files",
    "data.validation_files",
    "data.tokenizer",
    "topology.matrix_file",
    "run.output_dir",
)
# Where the keys lie that a choice of a group brings, if not in the branch of the group's name alone.
HOMES = {
    "loader": ("data.",),
    "experiment": ("",),
    "sweep": ("",),
    "topology": ("topology.", "training."),
    "trainer": ("trainer.", "training.", "data.", "lr_schedule.", "evaluation."),
    CONTROL: ("trainer.", "data.", "training."),
}


def compose_config(overrides: Sequence[str], *, follows_cache: bool = True) -> RunConfig:
    """The configuration of one run.

    Args:
        overrides: Choices of groups (`model=50m`) and values of keys (`optim.lr=1e-3`), as typed.
        follows_cache: Whether the token cache in a `data.cache_dir` that the user names sets what is not typed.
    Raises:
        ConfigError: With every fault: of the overrides, of the schema, of the rules.
    """
    request = read_overrides(overrides)
    faults_of = {group: fault_of_choice(choice, request.folders) for group, choice in request.choices.items()}
    missing = {group: fault for group, fault in faults_of.items() if fault is not None}
    chosen = {group: choice for group, choice in request.choices.items() if group not in missing}
    faults = [*request.faults, *missing.values()]
    if axes := _axes_of(request):
        faults.append(f"{chosen['sweep'].text} varies {', '.join(axes)}, and this is one run; add -m, or set them")
    composed = _composed(tuple(choice.for_hydra for choice in chosen.values()), own_files(request.folders))
    fallback = composed.tree
    config: DictConfig = pickle.loads(composed.config)
    typed: dict[str, str] = {}
    values, more = parse_values(request.values.values(), has_workers="num_workers" in fallback["topology"])
    faults += more
    for key in request.displaced:
        branch, _, name = key.rpartition(".")
        if name in config[branch].keys():  # noqa: SIM118 - `in` asks for a value, too
            OmegaConf.update(config, key, None)
    for key, value in values.items():
        try:
            OmegaConf.update(config, key, value, merge=False, force_add=True)
            typed[key] = request.values[key].value.strip()
        except (OmegaConfBaseException, ValueError) as error:
            faults.append(unreadable(request.values[key], error))
    tree, open_keys = _resolve(config)
    _expand_home(tree)
    if at(tree, "optim.name") == "normuon":  # custom optimizer files may predate this key
        tree["optim"].setdefault("decay_version", 2)
    if follows_cache:
        said = {*typed, *chosen} if "data.cache_dir" in typed else {*typed, *chosen, *composed.beside_cache}
        known = described(tree, said)
        kind = known.pop("data.name", None)
        if kind != at(tree, "data.name") and kind in group_choices()["data"]:
            if "data" not in said:
                return compose_config([*overrides, f"data={kind}"])
            known = {CUT: known[CUT]}  # another corpus is asked for, which is told when the cache is opened
        for key, value in known.items():
            put(tree, key, value)
            open_keys.pop(key, None)
    for key, reason in open_keys.items():
        faults.append(f"{key}={typed[key]} has no value: {reason}" if key in typed else f"{key} has no value: {reason}")
    if CONTROL in chosen and config[CONTROL]:
        faults += apply_control(chosen[CONTROL].value.strip(), _resolve(config[CONTROL])[0], tree, typed)
        if OmegaConf.select(config, "preset.metrics_only_controls"):
            drop_archive(tree, {*typed, *chosen}, dynamics=composed.choices["dynamics"])
        fallback = {**fallback, "trainer": tree["trainer"]}
    follow_batch(tree, typed)
    is_preset_size = OmegaConf.is_interpolation(config.training, "micro_batch_size")
    if not is_preset_size and FIT_MICRO_BATCH not in typed:
        put(tree, FIT_MICRO_BATCH, False)
    unsure = {*(request.values.keys() - typed.keys()), *open_keys, *_keys_set_by(missing)}
    return TreeCheck(tree, typed, fallback, is_saved=False, faults=faults, unsure=unsure).finish()


def words_of_cache(overrides: Sequence[str]) -> list[str]:
    """What a token cache adds to the overrides of a run, in Hydra's grammar; Hydra does not know of it.

    Raises:
        ConfigError: As `compose_config`.
    """
    tree = dataclasses.asdict(cast("Any", compose_config(overrides)))
    with contextlib.suppress(ConfigError):  # without the cache a setting may be missing
        if tree == dataclasses.asdict(cast("Any", compose_config(overrides, follows_cache=False))):
            return []
    request = read_overrides(overrides)
    known = {**flat(tree["data"], "data."), "model.vocab_size": at(tree, "model.vocab_size")}
    if tree["data"].get("longest_document") is not None:  # rows have the length of one model
        known["model.context_length"] = at(tree, "model.context_length")
    choice = [] if "data" in request.choices else [f"data={known['data.name']}"]
    return [*choice, *(f"++{key}={typed_value(value)}" for key, value in known.items() if key not in request.values)]


def defaults_of(choices: Sequence[str]) -> Tree:
    """The nested settings that choices of groups bring, resolved and unchecked; those without a value are left out.

    Args:
        choices: Such as `model=50m`; each must be one that the group has.
    """
    return copy.deepcopy(_composed(tuple(choices)).tree)


def launcher_of(overrides: Sequence[str]) -> str:
    """The launcher that the choices of a sweep's job bring, `basic` unless one of their files names another."""
    return choices_of(overrides)["hydra/launcher"]


def choices_of(overrides: Sequence[str]) -> Mapping[str, str]:
    """Group → its choice, whether typed, brought by another choice or usual."""
    return _files_of(overrides).choices


def widen_of(overrides: Sequence[str]) -> object:
    """How often the files of a sweep's job let its grid grow, unchecked; None where they say nothing."""
    return _files_of(overrides).widen


def read_hydra_settings(overrides: Sequence[str]) -> Tree:
    """Return the `hydra.*` settings that the selected config files change, by dotted key."""
    defaults = flat(_composed((), NO_FILES).hydra, "hydra.")
    return {
        key: value
        for key, value in flat(_files_of(overrides).hydra, "hydra.").items()
        if value != defaults.get(key) and not key.startswith(("hydra.runtime.", "hydra.overrides."))
    }


def _files_of(overrides: Sequence[str]) -> Composed:
    request = read_overrides(overrides)
    return _composed(tuple(choice.for_hydra for choice in request.choices.values()), own_files(request.folders))


def to_yaml(config: RunConfig) -> str:
    """The whole configuration, resolved; `load_config` reads back exactly the same."""
    return write_tree(dataclasses.asdict(cast("Any", config)))


def format_config(config: RunConfig, package: str | None = None) -> str | None:
    """Format a configuration, or its part at a dotted key, as Hydra's `--cfg` does; None if the key does not exist."""
    tree = dataclasses.asdict(cast("Any", config))
    if package is None:
        return OmegaConf.to_yaml(tree)
    parent, _, name = package.rpartition(".")
    if not isinstance(branch := at(tree, parent), dict) or name not in branch:
        return None
    value = branch[name]
    return (
        f"# @package {package}\n{OmegaConf.to_yaml(value)}" if isinstance(value, dict | tuple) else f"{show(value)}\n"
    )


def load_config(path: Path | str, overrides: Sequence[str] = ()) -> RunConfig:
    """A saved configuration (a file, or the run folder that holds config.yaml), with single keys changed.

    Raises:
        ConfigError: No such file, or any fault in it or in the overrides.
    """
    path = Path(path).expanduser()
    return _changed(read_tree(path / "config.yaml" if path.is_dir() else path), overrides)


def parse_config(text: str, overrides: Sequence[str] = (), *, source: Path) -> RunConfig:
    """The same from text, such as a checkpoint holds; errors name the file that it comes from.

    Raises:
        ConfigError: As `load_config`.
    """
    return _changed(parse_tree(text, source=source), overrides)


def _changed(saved: Tree, overrides: Sequence[str]) -> RunConfig:
    request = read_overrides(overrides)
    faults = list(request.faults)
    for word in (*split_folders(overrides)[0], *(o.text for o in (*request.choices.values(), *request.hydra))):
        faults.append(f"{word}: a saved configuration takes values of keys alone; set the keys one by one")
    values, more = read_values(request.values.values())
    saved = _with_added_settings(saved)
    tree = copy.deepcopy(saved)
    for key, value in (dict.fromkeys(request.displaced) | values).items():
        put(tree, key, value)
    _expand_home(tree)
    typed = {key: request.values[key].value.strip() for key in values}
    unsure = request.values.keys() - typed.keys()
    return TreeCheck(tree, typed, saved, is_saved=True, faults=faults + more, unsure=unsure).finish()


def read_values(overrides: Collection[Override]) -> tuple[Tree, list[str]]:
    """Dotted key → value of overrides that stand alone, and the faults of those that have none."""
    typed = {override.key: override.value for override in overrides}
    values, faults = parse_values(overrides)
    tree, open_keys = _resolve(OmegaConf.create(values))
    return tree, faults + [f"{key}={typed[key]} has no value: {reason}" for key, reason in open_keys.items()]


def with_sweep_axes(overrides: Sequence[str]) -> list[str]:
    """The overrides with the axes of the sweep that `sweep=NAME` chooses before them; what is typed replaces an axis.

    Raises:
        ConfigError: The file of the sweep cannot be composed.
    """
    return [*(f"{key}={value}" for key, value in _axes_of(read_overrides(overrides)).items()), *overrides]


def _axes_of(request: Request) -> dict[str, str]:
    """Key → values of the chosen sweep, in Hydra's grammar, but for those that are typed; empty without a sweep."""
    choice = request.choices.get("sweep")
    if choice is None or fault_of_choice(choice, request.folders) is not None:
        return {}
    typed = {*request.values, *request.displaced, *request.choices}
    axes = _sweep_axes(choice.for_hydra, own_files(request.folders))
    return {key: value for key, value in axes.items() if key not in typed}


@cache
def _sweep_axes(choice: str, own: OwnFiles) -> dict[str, str]:
    params = _hydra_compose([choice], own).hydra.sweeper.params or {}
    return {str(key): str(value) for key, value in params.items()}


class Composed(NamedTuple):
    """What choices of groups bring.

    Attributes:
        config: With open interpolations, pickled: that copies it several times as fast as deepcopy, and sweeps have
            hundreds of jobs.
        tree: Resolved; never changed.
        choices: Group → choice.
        widen: As a sweep's file says it, unchecked; None where none does.
        hydra: Hydra's own node, unresolved.
    """

    config: bytes
    tree: Tree
    choices: Mapping[str, str]
    widen: object
    beside_cache: frozenset[str]
    hydra: Tree


@cache
def _composed(choices: tuple[str, ...], own: OwnFiles = NO_FILES) -> Composed:
    """The groups composed by Hydra, kept for the next job."""
    with noting_cache() as beside_cache:
        config = _hydra_compose(choices, own)
    OmegaConf.set_struct(config, False)
    hydra = cast("Tree", OmegaConf.to_container(config.pop("hydra")))
    chosen = {str(group): str(choice) for group, choice in hydra["runtime"]["choices"].items()}
    widen = config.pop(WIDEN, None)
    return Composed(pickle.dumps(config), _resolve(config)[0], chosen, widen, frozenset(beside_cache), hydra)


def _hydra_compose(choices: Sequence[str], own: OwnFiles) -> DictConfig:
    try:
        with hydra_started(own.folders):
            return compose("train", overrides=list(choices), return_hydra_config=True)
    except (HydraException, OmegaConfBaseException, ValueError, RecursionError) as error:
        reason = " ".join(re.split(r"\n(Available options|Config search path)", str(error))[0].split())
        raise ConfigError(f"{' '.join(choices)}: cannot be composed: {reason.rstrip('.')}; mend its file") from error


def _with_added_settings(saved: Tree) -> Tree:
    """A saved tree with the settings that its version did not have yet."""
    tree = copy.deepcopy(saved)
    for key, value in added_settings().items():
        above, _, name = key.rpartition(".")
        if name == "name":  # a group of its own
            tree.setdefault(above, {name: value})
        elif isinstance(branch := at(tree, above), dict) and leaf_of(key, at(tree, f"{key.split('.')[0]}.name")):
            branch.setdefault(name, value)
    if "dynamics" not in tree:
        tree["dynamics"] = defaults_of(["dynamics=off"])["dynamics"]
    return tree


def _expand_home(tree: Tree) -> None:
    for key in PATH_KEYS:
        above, _, name = key.rpartition(".")
        if isinstance(value := at(tree, key), str) and value.startswith("~"):
            at(tree, above)[name] = os.path.expanduser(value)  # noqa: PTH111 - Path raises where there is no such user


def _keys_set_by(groups: Iterable[str]) -> set[str]:
    """The keys that a choice of the groups sets. Where it does not exist, nothing can be said about how they go
    together."""
    homes = tuple(home for group in groups for home in HOMES.get(group, (f"{group}.",)))
    return {key for key in (*leaves(), *nullable_branches()) if key.startswith(homes)}


def _resolve(config: DictConfig, prefix: str = "") -> tuple[Tree, dict[str, str]]:
    """The plain tree of a composed configuration without what is no setting of a run, and why keys that are not in it
    have no value."""
    tree: Tree = {}
    open_keys: dict[str, str] = {}
    for name in map(str, config):
        key = f"{prefix}{name}"
        if key in ("preset", "launch", CONTROL):
            continue
        try:
            value = config[name]
            if isinstance(value, DictConfig):
                tree[name], inner = _resolve(value, f"{key}.")
                open_keys |= inner
            elif value is None and OmegaConf.is_interpolation(config, name):
                source = cast("Tree", OmegaConf.to_container(config, resolve=False))
                followed = str(source[name]).strip("${}")
                open_keys[key] = f"it follows from {followed}, which is null; set {followed}=VALUE"
            else:
                plain = OmegaConf.to_container(value, resolve=True) if isinstance(value, ListConfig) else value
                tree[name] = coerce_value(key, plain)
        except OmegaConfBaseException as error:
            open_keys[key] = _why_open(key, error)
    return tree, open_keys


def _why_open(key: str, error: OmegaConfBaseException) -> str:
    reason = str(error).splitlines()[0]
    if "preset." in reason:
        return f"the chosen model brings no recipe of its own; choose model=SIZE, or set {key}=VALUE"
    if isinstance(error, InterpolationToMissingValueError):
        source = reason.split()[-1]
        return f"it follows from {source}, which has none; set {source}=VALUE"
    if isinstance(error, MissingMandatoryValue):
        return f"the YAML leaves it open (???); set {key}=VALUE"
    return f"{reason}; set {key}=VALUE"
