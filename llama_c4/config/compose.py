"""Turn overrides into a `RunConfig` in three steps.

1. Compose the config with Hydra (`composition/hydra_compose.py`) and resolve its interpolations.
2. Fill in the settings that come from the token cache (the tokenized dataset) or are derived from other settings.
3. Validate the result, and report all errors together (`validation/validate.py`).

A *tree* is a nested dictionary of resolved settings. A sweep *axis* is a key with several values.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from llama_c4.config.composition.cache_defaults import SHARD_TOKENS, read_cache_defaults
from llama_c4.config.composition.full_batch_controls import apply_control, drop_archive
from llama_c4.config.composition.hydra_compose import Composition, compose_command, merge_defaults, use_as_hydra_config
from llama_c4.config.composition.hydra_node import apply_directories, check_mode
from llama_c4.config.composition.interpolation import resolve_settings
from llama_c4.config.composition.source_defaults import Inherited, apply_source_defaults, list_chosen_settings
from llama_c4.config.composition.tokenizer_defaults import apply_tokenizer_defaults, list_chosen_keys
from llama_c4.config.composition.user_variables import check_extra_nodes
from llama_c4.config.conf_files import CONTROL_GROUP, LAUNCH_KEY, WIDEN_KEY, group_choices, split_config_dirs
from llama_c4.config.custom_model import COUNTED_KEYS, with_parameter_counts
from llama_c4.config.dotted_keys import flatten_keys, get_dotted, set_dotted
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import find_leaf, get_fields, get_legacy_defaults, get_nullable_sections, leaves
from llama_c4.config.formatting import to_hydra_value
from llama_c4.config.overrides.aliases import resolve_alias
from llama_c4.config.overrides.hints import explain_sweep
from llama_c4.config.overrides.parser import SWEEP_PARAMS, Override, read_overrides
from llama_c4.config.schema import RunConfig
from llama_c4.config.validation.validate import Tree, TreeValidator
from llama_c4.config.workers import derive_micro_batch_size
from llama_c4.config.world import assume_world_size
from llama_c4.config.yaml_io import parse_tree, read_tree, write_tree
from llama_c4.log import get_logger

logger = get_logger(__name__)

FIT_MICRO_BATCH = "runtime.fit_micro_batch"
# Settings in which a leading `~` means the home directory. The shell does not expand it after `=`.
PATH_KEYS = (
    "data.cache_dir",
    "data.dataset",
    "data.files",
    "data.validation_files",
    "data.tokenizer",
    "topology.matrix_file",
    "run.output_dir",
)
# Config group → prefixes of the keys that its files can set. Any other group sets only keys of its own section.
_GROUP_PREFIXES = {
    "loader": ("data.",),
    "recipe": ("model.", "optim.", "lr_schedule."),
    "experiment": ("",),
    "sweep": ("",),
    "topology": ("topology.", "training."),
    "trainer": ("trainer.", "training.", "data.", "lr_schedule.", "evaluation."),
    CONTROL_GROUP: ("trainer.", "data.", "training."),
}


def compose_config(
    overrides: Sequence[str], *, follows_cache: bool = True, job_num: int | None = None, runs_user_code: bool = True
) -> RunConfig:
    """Compose and validate the configuration of one run.

    Args:
        overrides: Group choices (`model=50m`) and values (`optim.lr=1e-3`).
        follows_cache: If the user sets `data.cache_dir` or `data.tokenizer`, take the default settings from that
            token cache or tokenizer.
        job_num: `hydra.job.num` for a job of a sweep; None for a single run.
        runs_user_code: Construct a custom model to count its parameters, and read the source of `training.init_from` or
            `training.branch_from`. Must be false for overrides that were read from a run folder, which may come from
            someone else.

    Raises:
        ConfigError: An override, a config file or a resulting setting is invalid. The message lists every error.
    """
    composition = compose_command(overrides, job_num=job_num)
    config, request, applied = composition.config, composition.request, composition.applied
    unknown_nodes, node_errors = check_extra_nodes(composition)
    errors = [*composition.errors, *node_errors, *_check_unexpanded_axes(composition, is_job=job_num is not None)]

    def resolve_run_node() -> Tree:
        node = resolve_settings(config.run, prefix="run.")[0]
        apply_directories(config, node, request, applied, is_sweep=job_num is not None)
        return node

    with use_as_hydra_config(config):
        try:
            inherited = Inherited()
            if runs_user_code:
                inherited = apply_source_defaults(config, lambda: list_chosen_settings(composition), resolve_run_node)
            if follows_cache:
                chosen = list_chosen_keys(config, {*applied, *inherited.keys}, composition.defaults.files)
                apply_tokenizer_defaults(config, chosen)
        except ConfigError as error:
            raise ConfigError(*errors, *error.messages) from error
        tree, unresolved = resolve_settings(config, [*get_fields(RunConfig), *unknown_nodes])
        try:
            apply_directories(config, tree["run"], request, applied, is_sweep=job_num is not None)
        except ConfigError as error:
            errors += error.messages

    expand_home(tree)
    explicit = {*_list_explicit_keys(composition), *inherited.keys}
    if follows_cache and (corpus := apply_cache_defaults(tree, unresolved, explicit)):
        return compose_config([*overrides, f"data={corpus}"], job_num=job_num, runs_user_code=runs_user_code)
    errors += apply_presets(config, tree, {*applied, *request.choices, *inherited.keys}, composition.defaults.choices)

    errors += [f"{key}={applied[key]}: this is counted, not set. Remove it." for key in COUNTED_KEYS if key in applied]
    for key, reason in unresolved.items():
        if key.replace(".class_path", "._target_") in unresolved.keys() - {key}:  # class_path interpolates _target_
            continue
        errors.append(
            f"{key}={applied[key]} has no value: {reason}" if key in applied else f"{key} has no value: {reason}"
        )
    fallback = composition.defaults.settings | ({"trainer": tree["trainer"]} if config.get(CONTROL_GROUP) else {})
    fallback |= inherited.sections
    skipped_groups = [*composition.missing_groups, *(group for group, o in request.choices.items() if o.is_sweep)]
    invalid_keys = {*(request.values.keys() - applied.keys()), *unresolved, *_list_keys_set_by(skipped_groups)}
    run = TreeValidator(tree, applied, fallback, is_saved=False, errors=errors, invalid_keys=invalid_keys).validate()
    run = with_parameter_counts(run) if runs_user_code else run
    inherited.check(run)
    return run


def _check_unexpanded_axes(composition: Composition, *, is_job: bool) -> list[str]:
    """List errors for keys that still have several values, although the config must describe a single run."""
    request, has_workers = composition.request, "num_workers" in composition.defaults.settings["topology"]
    errors = [explain_sweep(o.key, o.value, has_workers=has_workers) for o in request.task if o.is_sweep]
    if is_job:
        errors += check_mode(request, is_sweep=True)
        if axes := ", ".join(read_sweep_axes(composition)):
            errors.append(
                f"a config file selected by this sweep also sweeps {axes} in {SWEEP_PARAMS}. Select one such file per "
                "sweep, or override those keys."
            )
    elif "sweep" in request.choices and (axes := ", ".join(read_sweep_axes(composition))):
        errors.append(f"{request.choices['sweep'].text}: sweeps {axes}. Add -m, or give each key a single value.")
    return errors


def check_single_run(overrides: Sequence[str]) -> None:
    """Reject overrides that apply only to sweeps.

    Sweep settings in config files cause only a warning, because the same file may be used with and without `-m`.
    """
    composition = compose_command(overrides)
    if errors := check_mode(composition.request, is_sweep=False):
        raise ConfigError(*errors)
    choices = composition.defaults.choices
    ignored = [
        f"{group}={choices[group]}" for group in ("hydra/launcher", "hydra/sweeper") if choices[group] != "basic"
    ]
    if "sweep" not in composition.request.choices and read_sweep_axes(composition):
        ignored.append(SWEEP_PARAMS)
    if composition.config.get(LAUNCH_KEY):
        ignored.append(f"{LAUNCH_KEY}.*")
    if ignored:
        logger.warning(f"ignoring {' and '.join(ignored)} in a single run. Add -m to run a sweep.")


def _list_explicit_keys(composition: Composition) -> set[str]:
    """List the keys and groups whose values the token cache must not replace.

    These are the overrides and, if a config file sets `data.cache_dir`, the other settings and groups in that file.
    """
    keys = {*composition.applied, *composition.request.choices}
    for file in () if "data.cache_dir" in keys else composition.defaults.files:
        cache_dir = file.settings.get("data.cache_dir")
        # A folder name that interpolates data.* or model.* depends on those settings, so it cannot also provide them.
        if cache_dir is not None and not re.search(r"\$\{(data|model)\.", str(cache_dir)):
            groups = [str(key) for entry in file.defaults if isinstance(entry, dict) for key in entry]
            keys.update(file.settings, (group.split()[-1].strip("/") for group in groups))
    return keys


def apply_cache_defaults(tree: Tree, unresolved: dict[str, str], explicit: Collection[str]) -> str | None:
    """Fill in settings from the token cache's manifest, in place.

    Args:
        tree: The resolved settings.
        unresolved: Dotted key → reason, for settings without a value. Keys that the cache fills in are removed.
        explicit: Keys and groups that the user has set, which keep their values.

    Returns:
        The `data` choice with which the caller must compose again, if the cache holds a different corpus and the user
        did not select `data`. Otherwise None.
    """
    defaults = read_cache_defaults(tree, explicit)
    corpus = defaults.pop("data.name", None)
    if corpus != get_dotted(tree, "data.name") and corpus in group_choices()["data"]:
        if "data" not in explicit:
            return corpus
        defaults = {SHARD_TOKENS: defaults[SHARD_TOKENS]}  # opening the cache reports the mismatch
    for key, value in defaults.items():
        set_dotted(tree, key, value)
        unresolved.pop(key, None)
    return None


def apply_presets(config: DictConfig, tree: Tree, explicit: Collection[str], choices: Mapping[str, str]) -> list[str]:
    """Derive the settings that YAML cannot express, in place, and return any errors.

    Args:
        config: The unresolved config.
        tree: Its resolved settings.
        explicit: The overridden keys and groups.
        choices: Config group → selected file.
    """
    errors = []
    if get_dotted(tree, "optim.name") == "normuon":  # users' files written for older versions lack this key
        tree["optim"].setdefault("decay_version", 2)
    if config.get(CONTROL_GROUP):  # control=NAME derives a baseline from a full-batch run
        errors = apply_control(choices[CONTROL_GROUP], resolve_settings(config[CONTROL_GROUP])[0], tree, explicit)
        if OmegaConf.select(config, "preset.metrics_only_controls"):
            drop_archive(tree, explicit, dynamics=choices["dynamics"])
    derive_micro_batch_size(tree, explicit)
    is_default_micro_batch_size = OmegaConf.is_interpolation(config.training, "micro_batch_size")
    if not is_default_micro_batch_size and FIT_MICRO_BATCH not in explicit:
        set_dotted(tree, FIT_MICRO_BATCH, False)
    return errors


def list_cache_overrides(overrides: Sequence[str]) -> list[str]:
    """Return the settings that come from the token cache in the form of overrides, so that Hydra can display them.

    Raises:
        ConfigError: The configuration is invalid.
    """
    tree = dataclasses.asdict(compose_config(overrides))
    with contextlib.suppress(ConfigError):  # without the cache a setting may be missing
        if tree == dataclasses.asdict(compose_config(overrides, follows_cache=False)):
            return []
    request = read_overrides(overrides)
    settings = {**flatten_keys(tree["data"], "data."), "model.vocab_size": get_dotted(tree, "model.vocab_size")}
    if tree["data"].get("longest_document") or tree["data"].get("padded_rows"):  # rows fix the context length
        settings["model.context_length"] = get_dotted(tree, "model.context_length")
    choice = [] if "data" in request.choices else [f"data={settings['data.name']}"]
    return [
        *choice,
        *(f"++{key}={to_hydra_value(value)}" for key, value in settings.items() if key not in request.values),
    ]


def compose_defaults(choices: Sequence[str]) -> Tree:
    """Return the resolved, unvalidated settings of the given group choices, omitting settings without a value.

    Args:
        choices: Existing group choices, such as `model=50m`.
    """
    return copy.deepcopy(merge_defaults(read_overrides(choices))[0].settings)


def get_selected_choices(overrides: Sequence[str]) -> Mapping[str, str]:
    """Return config group → selected file, whether selected by an override, by another file or by default."""
    return merge_defaults(read_overrides(overrides))[0].choices


def read_widen(overrides: Sequence[str]) -> object:
    """Return the unvalidated `widen` setting (maximum number of grid extensions) from the config files, or None."""
    return merge_defaults(read_overrides(overrides))[0].copy().get(WIDEN_KEY)


def to_yaml(config: RunConfig) -> str:
    """Serialize the resolved configuration. `load_config` restores it exactly."""
    return write_tree(dataclasses.asdict(config))


def load_config(path: Path | str, overrides: Sequence[str] = ()) -> RunConfig:
    """Load a saved configuration from a file or a run folder, and apply value overrides.

    Raises:
        ConfigError: The file cannot be read, or the file or the overrides are invalid.
    """
    path = Path(path).expanduser()
    return restore_config(read_tree(path / "config.yaml" if path.is_dir() else path), overrides)


def parse_config(text: str, overrides: Sequence[str] = (), *, source: Path) -> RunConfig:
    """Parse a saved configuration from text, such as the copy in a checkpoint.

    Args:
        text: The configuration as YAML.
        overrides: Value overrides to apply.
        source: The file that the text comes from, for messages.

    Raises:
        ConfigError: The text or the overrides are invalid.
    """
    return restore_config(parse_tree(text, source=source), overrides)


@assume_world_size(1)  # a stored run may have had other ranks than this process
def restore_config(saved: Tree, overrides: Sequence[str] = ()) -> RunConfig:
    """Apply value overrides to a run's saved settings, which may come from an older version, and validate them.

    This runs no user code, unless an override changes a custom model, whose parameters must then be counted again.
    """
    request = read_overrides(overrides)
    errors = list(request.errors)
    for text in (*split_config_dirs(overrides)[0], *(o.text for o in (*request.choices.values(), *request.hydra))):
        errors.append(f"{text}: a saved configuration accepts only KEY=VALUE overrides. Set each key separately.")
    values, value_errors = read_values(request.values.values())
    saved = _add_new_settings(saved)
    tree = copy.deepcopy(saved)
    for key, value in (
        {key: None for key in request.keys_to_unset if get_dotted(tree, key) is not None} | values
    ).items():
        set_dotted(tree, key, value)
    expand_home(tree)
    applied = {key: request.values[key].value.strip() for key in values}
    invalid_keys = request.values.keys() - applied.keys()
    errors += value_errors
    run = TreeValidator(tree, applied, saved, is_saved=True, errors=errors, invalid_keys=invalid_keys).validate()
    return with_parameter_counts(run) if any(key.startswith("model.") for key in values) else run


def read_values(overrides: Collection[Override]) -> tuple[Tree, list[str]]:
    """Parse and resolve overrides without a base config. Return dotted key → value, and the error messages."""
    values, errors = {}, []
    for override in overrides:
        try:
            if override.is_sweep:
                errors.append(explain_sweep(override.key, override.value))
            else:
                values[override.key] = override.parse_value()
        except ConfigError as error:
            errors += error.messages
    tree, unresolved = resolve_settings(OmegaConf.create(values))
    texts = {override.key: override.text for override in overrides}
    return tree, errors + [f"{texts.get(key, key)} has no value: {reason}" for key, reason in unresolved.items()]


def prepend_sweep_axes(overrides: Sequence[str]) -> list[str]:
    """Prepend the axes in `hydra.sweeper.params` to a command's overrides. Raise ConfigError for an invalid file."""
    return [*(f"{key}={value}" for key, value in read_sweep_axes(compose_command(overrides)).items()), *overrides]


def read_sweep_axes(composition: Composition) -> dict[str, str]:
    """Return key → values, in Hydra's grammar, for the entries of `hydra.sweeper.params` that are not overridden."""
    request = composition.request
    overridden = {*request.values, *request.keys_to_unset, *request.choices}
    try:
        params = OmegaConf.select(composition.config, SWEEP_PARAMS) or {}
        axes = {str(key): str(value) for key, value in params.items()}
    except (OmegaConfBaseException, AttributeError) as error:
        reason = str(error).splitlines()[0]
        raise ConfigError(f"{SWEEP_PARAMS}: expected entries such as `optim.lr: 1e-3,2e-3` ({reason})") from error
    return {key: value for key, value in axes.items() if resolve_alias(key.lstrip("+")) not in overridden}


def _add_new_settings(saved: Tree) -> Tree:
    """Return a copy of a saved tree with backward-compatible values for the settings added since it was saved."""
    tree = copy.deepcopy(saved)
    for key, value in get_legacy_defaults().items():
        parent, _, name = key.rpartition(".")
        if name == "name":  # a whole new group
            tree.setdefault(parent, {name: value})
        elif isinstance(section := get_dotted(tree, parent), dict) and find_leaf(
            key, get_dotted(tree, f"{key.split('.')[0]}.name")
        ):
            section.setdefault(name, copy.deepcopy(value))
    if "dynamics" not in tree:
        tree["dynamics"] = compose_defaults(["dynamics=off"])["dynamics"]
    return tree


def expand_home(tree: Tree) -> None:
    """Expand a leading `~` in path settings, in place."""
    for key in PATH_KEYS:
        parent, _, name = key.rpartition(".")
        if isinstance(value := get_dotted(tree, key), str) and value.startswith("~"):
            get_dotted(tree, parent)[name] = os.path.expanduser(value)  # noqa: PTH111 - Path raises for an unknown user


def _list_keys_set_by(groups: Iterable[str]) -> set[str]:
    """List the keys that these groups can set. Validation skips such keys if their group's choice is invalid."""
    prefixes = tuple(prefix for group in groups for prefix in _GROUP_PREFIXES.get(group, (f"{group}.",)))
    return {key for key in (*leaves(), *get_nullable_sections()) if key.startswith(prefixes)}
