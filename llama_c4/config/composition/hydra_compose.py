"""Compose a command's config with Hydra: first its defaults list, then its value overrides.

The merged defaults list is cached per set of group choices, and each job of a sweep applies its values to a copy.
The cache matters because merging takes more than ten times as long as all other work to plan a job.
"""

import copy
import pickle
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import asdict, dataclass, replace
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

from hydra import compose
from hydra.core.hydra_config import HydraConfig
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from llama_c4.config.composition.interpolation import (
    escape_interpolations,
    read_unresolved,
    register_resolver,
    resolve_settings,
)
from llama_c4.config.composition.name_clashes import USER_SUFFIX, prefer_user_choice
from llama_c4.config.composition.primary_config import explain_missing_base
from llama_c4.config.conf_files import PRIMARY_GROUP, SHAPE_FIELDS, TRAIN_CONFIG, WIDEN_KEY, conf_dir, group_choices
from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import CUSTOM_GROUPS, CUSTOM_VARIANTS, ENTRY_SCHEMAS, get_fields
from llama_c4.config.overrides.group_choices import PLUGIN_PACKAGES, explain_choice, explain_defaults
from llama_c4.config.overrides.hints import explain_syntax
from llama_c4.config.overrides.parser import Override, Request, read_overrides
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import load_config
lazy from llama_c4.config.composition.custom_sections import (
    SIZE_KEY,
    complete_custom_sections,
    inherit_model_defaults,
    restore_size,
)
lazy from llama_c4.config.composition.hydra_files import (
    GLOBAL_GROUPS,
    FileLog,
    LoadedFile,
    initialize_hydra,
    list_selected_groups,
)
lazy from llama_c4.config.composition.hydra_node import apply_hydra_override, check_files, delete_key, fill_runtime

_DEFAULT_SIZE = Override("model=20m", "model", "20m", is_group=True)
_timestamps: ContextVar[dict[Any, str] | None] = ContextVar("timestamps", default=None)


class MergedDefaults:
    """The files of a defaults list as Hydra has merged them.

    Attributes:
        choices: Config group → the selected file, as in `hydra.runtime.choices`, and any `PRIMARY_GROUP`.
        files: The files that were read.
        saved: The saved config whose settings replace those of the files, if any.
    """

    def __init__(self, config: DictConfig, file_log: FileLog, saved: RunConfig | None = None) -> None:
        self.saved = saved
        self.choices = {str(group): str(choice) for group, choice in config.hydra.runtime.choices.items()}
        if file_log.primary_file:
            self.choices[PRIMARY_GROUP] = file_log.config_name
        self.files = file_log.loaded
        self._pickled = pickle.dumps(config)  # unpickling is several times as fast as deepcopy
        self._user_paths: list[Path] = []
        for folder in file_log.folders:
            self._user_paths += [folder / f"{name}.yaml" for name in file_log.requested]
        self._modified = self._read_modification_times()

    def copy(self) -> DictConfig:
        return pickle.loads(self._pickled)

    @cached_property
    def settings(self) -> dict[str, Any]:
        """The run's resolved settings without value overrides. Do not modify them."""
        config = self.copy()
        with use_as_hydra_config(config):
            return resolve_settings(config, get_fields(RunConfig))[0]

    @cached_property
    def replaced_size(self) -> str:
        """The dimensions of the built-in model that a custom model replaces, for comparisons."""
        size = OmegaConf.select(self.copy(), SIZE_KEY, default=OmegaConf.create())
        return str([read_unresolved(size, name) for name in SHAPE_FIELDS])

    def is_stale(self) -> bool:
        return self._modified != self._read_modification_times()

    def _read_modification_times(self) -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for path in self._user_paths if path.exists()}


def _names_target(file: LoadedFile) -> bool:
    """Check whether a file names a target, so that its other keys are that target's arguments."""
    return any(key.endswith(("._target_", ".class_path")) for key in file.settings)


_merge_cache: dict[tuple[object, ...], MergedDefaults] = {}


@dataclass
class Composition:
    """A command's config, composed from its valid overrides so that all errors can be reported together.

    Attributes:
        request: The parsed overrides.
        defaults: The merged defaults list, without value overrides.
        config: The unresolved config, including the `hydra` node.
        applied: Dotted key → the unparsed value, for the task overrides that were applied.
        missing_groups: Groups that keep their default because the requested file does not exist.
        errors: A message for each override that could not be applied.
    """

    request: Request
    defaults: MergedDefaults
    config: DictConfig
    applied: dict[str, str]
    missing_groups: list[str]
    errors: list[str]

    @property
    def is_multirun(self) -> bool:
        try:
            return self.config.hydra.mode == RunMode.MULTIRUN
        except OmegaConfBaseException as error:
            raise ConfigError(f"hydra.mode: {str(error).splitlines()[0]}. Set it to RUN or MULTIRUN.") from error


def compose_hydra(overrides: Sequence[str], *, job_num: int | None = None) -> DictConfig:
    """Compose a config as `compose_command` does, but raise ConfigError if there are any errors."""
    composition = compose_command(overrides, job_num=job_num)
    if composition.errors:
        raise ConfigError(*composition.errors)
    return composition.config


def compose_command(overrides: Sequence[str], *, job_num: int | None = None) -> Composition:
    """Compose a new config. Overrides with several values are skipped, as in the config that Hydra gives a sweeper.

    Args:
        overrides: The command's overrides.
        job_num: `hydra.job.num` for a job of a sweep; None otherwise.

    Raises:
        ConfigError: A config file is invalid.
    """
    request = read_overrides(overrides)
    defaults, missing = merge_defaults(request)
    config = defaults.copy()
    if (timestamps := _timestamps.get()) is not None:
        OmegaConf.get_cache(config)["now"] = timestamps
    for key in request.keys_to_unset:
        section, _, name = key.rpartition(".")
        if name in config[section].keys():  # noqa: SIM118 - `in` on the node would resolve the value
            config[section][name] = None

    applied = {}
    errors = [*request.errors, *missing.values()]
    for override in (*request.values.values(), *request.hydra):
        try:
            if override.is_hydra:
                apply_hydra_override(config, override)
            elif override.prefix == "~":
                delete_key(config, override)
            elif override.selects_built_in:
                _check_built_in(config, override)
            elif not override.is_sweep:
                update_key = _find_update_key(config, override.key)
                OmegaConf.update(config, update_key, override.parse_value(), merge=False)
                applied[override.key] = override.value.strip()
        except ConfigError as error:
            errors += error.messages
        except (OmegaConfBaseException, ValueError) as error:
            errors.append(explain_syntax(override.text, override.key, error))

    with use_as_hydra_config(config):
        errors += fill_runtime(config, request, job_num)
    return Composition(request, defaults, config, applied, list(missing), errors)


def _find_update_key(config: DictConfig, key: str) -> str:
    """Return the key to update. For an element such as `optim.betas.1`, a saved config has the list in `init_args`."""
    if match := re.fullmatch(r"([\w.]+)\.(\w+)\.(\d+)", key):
        section, name, index = match.groups()
        direct = OmegaConf.select(config, f"{section}.{name}", throw_on_resolution_failure=False)
        stored = OmegaConf.select(config, f"{section}.init_args.{name}", throw_on_resolution_failure=False)
        if OmegaConf.is_list(stored) and not OmegaConf.is_list(direct):
            return f"{section}.init_args.{name}.{index}"
    return key


def _check_built_in(config: DictConfig, override: Override) -> None:
    """Raise ConfigError if `GROUP._target_=null` meets a config file that names a class."""
    group = override.key.partition(".")[0]
    if OmegaConf.select(config, f"{group}.name") in CUSTOM_VARIANTS:
        raise ConfigError(
            f"{override.text}: null stands for the built-in class, but the selected config has a custom {group}. "
            f"Select a built-in one with {group}=NAME, and without --config-path."
        )


def merge_defaults(request: Request) -> tuple[MergedDefaults, dict[str, str]]:
    """Merge the selected files; also return an error message for each group whose choice does not exist."""
    groups = {}
    for override in (*request.choices.values(), *request.hydra):
        if override.is_group and not override.is_sweep:
            groups[override.key] = override
    custom_groups = []
    for group in CUSTOM_GROUPS:
        target = request.values.get(f"{group}._target_")
        if target and not target.selects_built_in:
            custom_groups.append(group)

    missing = {}
    try:
        defaults = _merge(request, custom_groups, list(groups.values()))
    except ConfigError as error:
        for key, choice in groups.items():
            if hint := explain_choice(choice, request.folders):
                missing[key] = hint
        if not missing:
            raise ConfigError(*request.errors, *error.messages) from error
    else:
        return _apply_saved_config(defaults, request), {}

    # Merge the valid choices, so that the command's other errors can be reported too.
    valid_choices = [choice for key, choice in groups.items() if key not in missing]
    try:
        return _merge(request, custom_groups, valid_choices), missing
    except ConfigError as error:
        raise ConfigError(*request.errors, *missing.values(), *error.messages) from error


def _apply_saved_config(defaults: MergedDefaults, request: Request) -> MergedDefaults:
    if (path := request.saved_config) is None:
        return defaults
    changed_ns = path.stat().st_ctime_ns if path.exists() else 0
    defaults = _replace_with_saved(defaults, path.absolute(), changed_ns)
    for group in CUSTOM_GROUPS:
        target = request.values.get(f"{group}._target_")
        name = defaults.settings[group]["name"]
        if target and not target.selects_built_in and name not in CUSTOM_VARIANTS:
            raise ConfigError(f"{target.text}: cannot replace {group}={name} of a saved config. Remove --config-path.")
    return defaults


@lru_cache(maxsize=8)  # the jobs of a sweep share the result
def _replace_with_saved(defaults: MergedDefaults, path: Path, _changed_ns: int) -> MergedDefaults:
    """Replace the run's settings by a saved config's, except for those that described only the earlier attempt."""
    config = defaults.copy()
    saved = load_config(path)
    tree = asdict(saved)
    kept_run_settings = {key: tree["run"][key] for key in ("output_dir", "accept_unscheduled")}
    tree["run"] = defaults.settings["run"] | kept_run_settings
    tree["training"] |= {"extend": False, "stop_after_minutes": None}
    for name, section in tree.items():
        config[name] = escape_interpolations(section)  # the file may come from someone else
    file = LoadedFile(path, group="", package="", defaults=[], settings=flatten_keys(tree))
    return MergedDefaults(config, FileLog((), loaded=[*defaults.files, file]), saved)


def compose_defaults(choices: Sequence[str]) -> dict[str, Any]:
    """Return the resolved, unvalidated settings of the given group choices, omitting settings without a value.

    Args:
        choices: Existing group choices, such as `model=50m`.
    """
    defaults, _ = merge_defaults(read_overrides(choices))
    return copy.deepcopy(defaults.settings)


def get_selected_choices(overrides: Sequence[str]) -> Mapping[str, str]:
    """Return config group → selected file, whether selected by an override, by another file or by default."""
    defaults, _ = merge_defaults(read_overrides(overrides))
    return defaults.choices


def read_widen(overrides: Sequence[str]) -> object:
    """Return the unvalidated `widen` setting (maximum number of grid extensions) from the config files, or None."""
    defaults, _ = merge_defaults(read_overrides(overrides))
    return defaults.copy().get(WIDEN_KEY)


def _merge(request: Request, custom_groups: Sequence[str], choices: Sequence[Override]) -> MergedDefaults:
    """Let Hydra merge the files of these choices, and complete the custom sections. The result is cached."""
    overrides = [choice.for_hydra for choice in choices]
    overrides_text = " ".join(overrides)
    folders = request.folders
    cache_key = (request.config_name, *overrides, *folders, *custom_groups)
    if cache_key in _merge_cache and not _merge_cache[cache_key].is_stale():
        return _merge_cache[cache_key]

    register_resolver()
    preferred = [prefer_user_choice(choice, folders).for_hydra for choice in choices]
    with initialize_hydra(folders, request.config_name) as file_log:
        try:
            config = compose(file_log.config_name, overrides=preferred, return_hydra_config=True)
        except ConfigError:
            raise
        except Exception as error:  # for malformed input Hydra also raises TypeError, KeyError and AssertionError
            hints = check_files(file_log.loaded)
            if not hints:
                hints = _explain_defaults_lists(file_log.loaded, folders)
            if not hints:
                subject = f"{file_log.primary_file or ''} {overrides_text}".strip()
                hints = [_explain_failure(subject, error)]
            raise ConfigError(*hints) from error
    _group_primary_files(config, file_log)
    _check_merged(config, file_log, overrides)
    _restore_choice_names(config)

    _reapply_plugin_files(config, file_log)
    for name in get_fields(RunConfig).keys() - config.keys():  # deselected with ~callbacks
        OmegaConf.update(config, name, {}, force_add=True)
    OmegaConf.set_struct(config, False)

    explicit = set[str]()  # the user's keys, and the keys of built-in files that name a target
    user_keys = set[str]()
    for file in file_log.loaded:
        if not file.is_built_in:
            user_keys.update(file.settings)
        if not file.is_built_in or _names_target(file):
            explicit.update(file.settings)
    complete_custom_sections(config, explicit=explicit, requested=custom_groups)
    restore_size(config, file_log.loaded)

    # A custom model's file takes its size from the model that it replaces: the experiment's, or else the default.
    other_choices = [choice for choice in choices if choice.key != "model"]
    command_selects_model = len(other_choices) < len(choices)
    global_files = [file for file in file_log.loaded if file.group in GLOBAL_GROUPS]
    file_selects_model = any("model" in list_selected_groups(file.defaults) for file in global_files)
    is_selected = file_selects_model and command_selects_model
    lacks_size = OmegaConf.select(config, SIZE_KEY) is None and _DEFAULT_SIZE not in choices
    if OmegaConf.select(config, "model.name") == "custom" and (is_selected or lacks_size):
        replaced_choices = other_choices if is_selected else [*other_choices, _DEFAULT_SIZE]
        replaced = _merge(request, (), replaced_choices)
        inherit_model_defaults(config, replaced.copy(), user_keys, is_selected=is_selected)

    _merge_cache[cache_key] = MergedDefaults(config, file_log)
    return _merge_cache[cache_key]


def _group_primary_files(config: DictConfig, file_log: FileLog) -> None:
    """Count the files outside all groups as parts of the primary config, and check that it extends train.yaml."""
    if file_log.primary_file is None:
        return
    train_file = conf_dir() / f"{TRAIN_CONFIG}.yaml"
    if not any(file.path == train_file for file in file_log.loaded):
        raise ConfigError(explain_missing_base(file_log.primary_file))
    selected_groups = {re.split("[/@]", group)[0] for group, name in config.hydra.runtime.choices.items() if name}
    for index, file in enumerate(file_log.loaded):
        is_built_in_group = file.is_built_in and file.group in group_choices()
        if file.group not in selected_groups and file.path != train_file and not is_built_in_group:
            file_log.loaded[index] = replace(file, group=PRIMARY_GROUP)


def _restore_choice_names(config: DictConfig) -> None:
    """Record each choice as the user wrote it, in place. Run names and labels may contain it."""
    choices = config.hydra.runtime.choices
    for group, choice in choices.items():
        if USER_SUFFIX in str(choice):
            choices[group] = choice.replace(USER_SUFFIX, "")


def _explain_defaults_lists(files: Sequence[LoadedFile], folders: Sequence[Path]) -> list[str]:
    """List hints for the suspicious entries in the defaults lists of the groups' `# @package _global_` files."""
    hints = []
    for file in files:
        if file.group and not file.package:
            for hint in explain_defaults(file.defaults, file.group, folders):
                hints.append(f"{file.path}: {hint}")
    return hints


def _check_merged(config: DictConfig, file_log: FileLog, overrides: Sequence[str]) -> None:
    """Reject what Hydra has accepted: the choice of a private file, invalid files, and deselected required groups."""
    overrides_text = " ".join(overrides)
    built_in_overrides = [override for override in overrides if override.split("=")[0] in group_choices()]
    if any("=_" in override for override in built_in_overrides):
        raise ConfigError(f"{overrides_text}: a file whose name starts with _ can only be included by other files")

    required_groups = [name for name in get_fields(RunConfig) if name not in ENTRY_SCHEMAS]
    merged_groups = set(config.keys())
    missing_groups = [name for name in required_groups if name not in merged_groups]
    unset_hydra_groups = [f"hydra/{name}" for name in config.hydra if OmegaConf.is_missing(config.hydra, name)]
    missing_groups += [group for group in unset_hydra_groups if not config.hydra.runtime.choices.get(group)]

    errors = check_files(file_log.loaded)
    errors += [f"{overrides_text}: {name} is required. Select {name}=NAME." for name in missing_groups]
    if errors:
        raise ConfigError(*errors)


def _reapply_plugin_files(config: DictConfig, file_log: FileLog) -> None:
    """Let `# @package _global_` files in Hydra's groups, such as a custom launcher, override the built-in defaults.

    Hydra merges these files before train.yaml, which would silently reset keys such as `hydra.sweep.dir`. Experiments,
    sweeps and the user's other files still take precedence.
    """
    plugin_files = []
    default_keys = set[str]()
    explicit_keys = set[str]()
    for file in file_log.loaded:
        if file.group == "hydra":
            plugin_files.append(file)
        elif file.path.is_relative_to(conf_dir()) and file.group not in GLOBAL_GROUPS:
            default_keys.update(file.settings)
        else:
            explicit_keys.update(file.settings)

    for file in reversed(plugin_files):  # a file is loaded before the files it extends
        for key, value in file.settings.items():
            if key in default_keys and key not in explicit_keys:
                try:
                    OmegaConf.update(config, key, value, merge=False, force_add=True)
                except OmegaConfBaseException as error:
                    raise ConfigError(f"{file.path}: {_summarize(error)}") from error


def _explain_failure(overrides_text: str, error: Exception) -> str:
    """Format Hydra's error for the group overrides in `overrides_text`, and add a hint."""
    reason = _summarize(error)
    if missing := re.search(r"Could not find '(hydra/[\w/]+)/([^/']+)'", reason):
        group, name = missing.groups()
        if name in PLUGIN_PACKAGES:
            return f"{group}={name}: the plugin is not installed. Run pip install {PLUGIN_PACKAGES[name]}"
        options = ", ".join(getattr(error, "options", None) or ())
        return f"{group}={name}: unknown choice. Available: {options}. For custom files, add --config-dir."
    if "BasicLauncherConf" in reason:
        reason += "; select a launcher with this setting, such as hydra/launcher=submitit_slurm"
    return f"{overrides_text} cannot be composed: {reason}"


def _summarize(error: Exception) -> str:
    """Format Hydra's message on one line, without the search path."""
    full_message = str(error) or str(error.__cause__)
    full_message = full_message.replace(USER_SUFFIX, "")
    message = re.split(r"\n\s*(Config search path|reference_type=|object_type=)", full_message)[0]
    return " ".join(message.replace("\n\n", ". ").split())


@contextmanager
def use_as_hydra_config(config: DictConfig) -> Iterator[None]:
    """Make `HydraConfig.get()` and `${hydra:...}` refer to a config, without the copy that `set_config` makes."""
    singleton: Any = HydraConfig.instance()
    previous = singleton.cfg
    singleton.cfg = config
    try:
        yield
    finally:
        singleton.cfg = previous


def is_multirun_job() -> bool:
    """Check whether the caller is a job of a Hydra multirun."""
    return HydraConfig.initialized() and HydraConfig.get().mode == RunMode.MULTIRUN


@contextmanager
def freeze_timestamps() -> Iterator[None]:
    """Give `${now:...}` the same value in all configs composed in this context, as in the jobs of a Hydra sweep."""
    outer = _timestamps.get()
    with _timestamps.set({} if outer is None else outer):
        yield
