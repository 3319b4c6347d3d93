"""Validate the `hydra` node of a config, fill in its runtime values, and map its directories to the run folder."""

import hashlib
import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import ConfigAttributeError, ConfigKeyError, OmegaConfBaseException

from llama_c4.config.composition.hydra_files import LoadedFile
from llama_c4.config.composition.interpolation import explain_unresolved, read_unresolved
from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import ConfigError, did_you_mean
from llama_c4.config.formatting import to_hydra_value
from llama_c4.config.identity import append_hash
from llama_c4.config.overrides.parser import SWEEP_PARAMS, Override, Request, read_overrides
from llama_c4.config.validation.rules import MAX_NAME_BYTES

UNSET_DIR = "."
"""Default of `hydra.run.dir`, `hydra.sweep.dir` and `hydra.sweep.subdir`.

With this value, `run.output_dir` and `run.name` determine the run folder.
"""
RUN_DIRS = ("hydra.run.dir",)
SWEEP_DIRS = ("hydra.sweep.dir", "hydra.sweep.subdir")
_MAX_FILE_NAME_BYTES = 255
_READ_ONLY = re.compile(r"hydra\.(runtime|overrides|defaults|aliases|job\.(id|num|config_name|override_dirname))\b")
_READ_ONLY_REASON = "is set by Hydra and cannot be changed. Remove it."
_SEARCH_SPACE = "hydra.sweeper.search_space"
_PLUGIN_KEYS = ("hydra.launcher", "hydra.sweeper")
"""Nodes whose keys are validated by the selected plugin."""


def check_files(files: Iterable[LoadedFile]) -> list[str]:
    """List errors for `hydra.*` settings in config files that Hydra would overwrite or crash on."""
    errors = []
    for file in files:
        errors += [f"{file.path}: {key} {_READ_ONLY_REASON}" for key in file.settings if _READ_ONLY.match(key)]
        names = file.settings.get("hydra.job.env_copy")
        if isinstance(names, list):
            errors += [f"{file.path}: {error}" for error in _check_environment(names)]
    return errors


def _check_environment(names: Iterable[object]) -> list[str]:
    unset = [name for name in map(str, names) if name not in os.environ and "${" not in name]
    return [f"hydra.job.env_copy: the environment variable {name} is not set. Export or remove it." for name in unset]


def apply_hydra_override(config: DictConfig, override: Override) -> None:
    """Apply an override of a `hydra.*` setting. Raise ConfigError if Hydra's schema rejects it."""
    key = override.key
    text = override.text
    if override.is_sweep:
        fix = "Choose one value." if override.is_group else f"Quote text with commas: {key}='\"{override.value}\"'"
        raise ConfigError(f"{text}: Hydra's own settings cannot be swept. {fix}")
    if override.is_group:
        return
    value = override.parse().value()
    read_only = [name for name in flatten_keys({key: value}) if _READ_ONLY.match(name)]
    if read_only:
        raise ConfigError(f"{text}: {read_only[0]} {_READ_ONLY_REASON}")
    if override.prefix == "~":
        delete_key(config, override)
        return
    if key in _PLUGIN_KEYS and not isinstance(value, dict):
        raise ConfigError(f"{text}: this is a config group. Use {key.replace('.', '/')}={override.value}.")
    has_entries = isinstance(value, dict) and bool(value)
    extends_space = key.startswith(f"{_SEARCH_SPACE}.") or (key == _SEARCH_SPACE and has_entries)
    # OmegaConf cannot merge into the Optuna sweeper's null default.
    if extends_space and OmegaConf.select(config, _SEARCH_SPACE, default={}) is None:
        raise ConfigError(
            f"{text}: search_space is deprecated, and only a file can define it. Use {SWEEP_PARAMS} in a file, or an "
            "override such as 'optim.lr=tag(log,interval(1e-4,1e-2))'."
        )
    if key.startswith(f"{SWEEP_PARAMS}."):  # the keys of this dictionary contain dots
        value = {key.removeprefix(f"{SWEEP_PARAMS}."): value}
        key = SWEEP_PARAMS

    allows_new_keys = any(key.startswith(f"{node}.") for node in (*_PLUGIN_KEYS, "hydra.job.env_set"))
    OmegaConf.set_struct(config.hydra, not override.prefix)  # `+` extends dictionaries, but not Hydra's dataclasses
    try:
        if key == SWEEP_PARAMS and config.hydra.sweeper.get("params") is None:
            config.hydra.sweeper.params = {}  # OmegaConf cannot merge into a null dictionary
        OmegaConf.update(config, key, value, force_add=allows_new_keys)
    except (ConfigAttributeError, ConfigKeyError) as error:
        hydra_settings = flatten_keys({"hydra": OmegaConf.to_container(config.hydra)})
        fix = did_you_mean(key, hydra_settings, cutoff=0.8) or "--cfg hydra lists Hydra's settings"
        if error.object_type is dict:
            fix += f" (to add a key, use +{text})"
        raise ConfigError(f"{text}: unknown setting; {fix}") from error
    except OmegaConfBaseException as error:
        raise ConfigError(f"{text}: {str(error).splitlines()[0]}") from error
    finally:
        OmegaConf.set_struct(config.hydra, None)


def delete_key(config: DictConfig, override: Override) -> None:
    """Apply `~KEY` to a key that no schema requires, such as a callback."""
    path, _, name = override.key.rpartition(".")
    if override.key.startswith(f"{SWEEP_PARAMS}."):
        path = SWEEP_PARAMS
        name = override.key.removeprefix(f"{SWEEP_PARAMS}.")
    parent = OmegaConf.select(config, path)
    if not isinstance(parent, DictConfig) or name not in parent.keys():  # noqa: SIM118 - `in` would resolve the value
        raise ConfigError(f"{override.text}: cannot delete {override.key}, because it does not exist.")
    if override.key == "hydra" or OmegaConf.get_type(parent) is not dict:
        raise ConfigError(f"{override.text}: Hydra requires this key. Set {override.key}=VALUE instead.")
    del parent[name]


def fill_runtime(config: DictConfig, request: Request, job_num: int | None) -> list[str]:
    """Set the values that Hydra derives for each job, and return any errors."""
    hydra = config.hydra
    job = hydra.job
    task = [override.for_hydra for override in request.task]
    hydra.overrides.task = task
    hydra.overrides.hydra = [override.for_hydra for override in request.hydra]
    hydra.runtime.cwd = str(Path.cwd())
    job.num = job_num or 0
    job.id = str(job_num or 0)
    if job_num is not None:
        hydra.mode = RunMode.MULTIRUN

    try:
        job.override_dirname = format_override_dirname(job.config.override_dirname, task)
        for name in job.env_copy:
            if name in os.environ:
                job.env_set[name] = os.environ[name]
        errors = _check_environment(job.env_copy)
    except OmegaConfBaseException as error:
        return [f"{error.full_key}: {str(error).splitlines()[0]}"]

    if keys := _find_set_dirs(config, is_sweep=job_num is not None):
        # A sweeper's config may lack the swept values. For a job, `apply_directories` reports an unresolved directory.
        with suppress(ConfigError):
            parts = [_resolve_dir(config, key) for key in keys]
            hydra.runtime.output_dir = str(Path(*parts).absolute())
    return errors


def format_override_dirname(style: DictConfig, task: Iterable[str]) -> str:
    """Build `hydra.job.override_dirname` from the `task` overrides, with the separators and exclusions in `style`."""
    excluded = set(style.exclude_keys)
    items = []
    for text in task:
        key = text.partition("=")[0].lstrip("+~")
        # A value that interpolates the directory name cannot be part of it.
        if key not in excluded and "${hydra" not in text:
            items.append(text)
    dirname = str(style.item_sep).join(sorted(items))
    return dirname.replace("'", "").replace("=", style.kv_sep)


def apply_directories(
    config: DictConfig, run: dict[str, Any], request: Request, applied: Mapping[str, str], *, is_sweep: bool
) -> None:
    """Set `run.output_dir` and `run.name` from `hydra.run.dir`, or from `hydra.sweep.*` in a sweep, if those are set.

    A command-line override of `run.*` takes precedence over a Hydra directory from a config file, unless either value
    interpolates the other.

    Args:
        config: The composed config, including its `hydra` node.
        run: The resolved `run` section; changed in place.
        request: The parsed overrides.
        applied: Dotted key → unparsed value, for the overrides outside `hydra.*`.
        is_sweep: Whether the run is a job of a sweep.

    Raises:
        ConfigError: A directory cannot be resolved, or two overrides contradict each other.
    """
    templates = _find_set_dirs(config, is_sweep=is_sweep)
    if not templates:
        return
    template_text = " ".join(templates.values())
    if "${run.name}" in template_text and run.get("name") is None:
        raise ConfigError(
            f"{' and '.join(templates)}: {template_text} uses run.name, which is null. Set run.name=NAME."
        )
    if is_sweep:
        base_key, name_key = SWEEP_DIRS
    else:
        base_key = name_key = RUN_DIRS[0]
    hydra_overrides = {override.key: override.text for override in request.hydra}

    def takes_effect(key: str, run_key: str) -> bool:
        """Check whether Hydra's directory `key` determines `run_key`. Raise if the command line gives both."""
        if key not in templates:
            return False
        value = applied.get(run_key, "null")
        is_overridden = value != "null"
        is_interpolated = "${" in value or run_key in template_text
        if not is_overridden or is_interpolated:
            return True
        if key in hydra_overrides:
            raise ConfigError(f"{hydra_overrides[key]} and {run_key}={value} both set the run folder. Use only {key}.")
        return False

    # hydra.run.dir=a/b/c gives output_dir=a/b and name=c, as does hydra.sweep.dir=a with hydra.sweep.subdir=b/c.
    if takes_effect(base_key, "run.output_dir"):
        base = _resolve_dir(config, base_key)
        run["output_dir"] = str(base if is_sweep else base.parent)
    if takes_effect(name_key, "run.name"):
        path = _resolve_dir(config, name_key)
        run["name"] = path.name
        if is_sweep and isinstance(run.get("output_dir"), str):
            run["output_dir"] = str(run["output_dir"] / path.parent)


def pin_timestamps(config: DictConfig, *, is_sweep: bool) -> list[str]:
    """Return overrides that replace `${now:...}` in Hydra's directories by its value, so that the runs can resume."""
    timestamps = OmegaConf.get_cache(config)["now"]  # the resolver's arguments → its result
    pinned = []
    for key, template in _find_set_dirs(config, is_sweep=is_sweep).items():
        with suppress(ConfigError):
            resolved = str(_read_dir(config, key))
            value = template
            for arguments, text in timestamps.items():
                value = value.replace(f"${{now:{arguments[0]}}}", text)
            if value == template:  # the timestamp may come from another key
                value = resolved
            if any(text in resolved for text in timestamps.values()):
                pinned.append(f"{key}={to_hydra_value(value)}")
    return pinned


def _find_set_dirs(config: DictConfig, *, is_sweep: bool) -> dict[str, str]:
    """Return dotted key → unresolved value of the directories that are set and apply in this mode."""
    node = config.hydra.sweep if is_sweep else config.hydra.run
    keys = SWEEP_DIRS if is_sweep else RUN_DIRS
    templates = {}
    for key in keys:
        template = str(read_unresolved(node, key.rpartition(".")[2]))
        if Path(template) != Path(UNSET_DIR):
            templates[key] = template
    return templates


def _resolve_dir(config: DictConfig, key: str) -> Path:
    """Resolve a directory, and shorten each name that is too long, as `override_dirname` is for a long command."""
    names = list(_read_dir(config, key).parts)
    for index, name in enumerate(names):
        is_run_name = key != "hydra.sweep.dir" and index == len(names) - 1
        max_bytes = MAX_NAME_BYTES if is_run_name else _MAX_FILE_NAME_BYTES
        encoded = os.fsencode(name)
        if len(encoded) > max_bytes:
            names[index] = append_hash(name, hashlib.sha256(encoded).hexdigest())
    return Path(*names)


def _read_dir(config: DictConfig, key: str) -> Path:
    try:
        value = OmegaConf.select(config, key, throw_on_missing=True)
    except OmegaConfBaseException as error:
        raise ConfigError(f"{key} has no value: {explain_unresolved(key, error)}") from error
    return Path(os.path.expanduser(value))  # noqa: PTH111 - Path raises for an unknown user


def check_mode(request: Request, *, is_sweep: bool) -> list[str]:
    """List errors for `hydra` overrides that do not apply to the current mode (single run or sweep)."""
    errors = []
    for override in request.hydra:
        parts = override.key.replace("/", ".").split(".")
        node = parts[1] if len(parts) > 1 else parts[0]  # `sweep` for hydra.sweep.dir
        if override.prefix == "~" or override.value in (UNSET_DIR, "basic", "null"):
            continue
        if node in ("help", "hydra_help"):
            errors.append(f"{override.text}: applies only to train.py --{node.replace('_', '-')}. Remove it.")
        elif not is_sweep and node in ("launcher", "sweeper", "sweep"):
            errors.append(f"{override.text}: applies only to sweeps. Add -m, or remove the override.")
        elif is_sweep and node == "run":
            errors.append(f"{override.text}: applies only to single runs. Set hydra.sweep.dir instead.")
        elif node == "mode" and override.value.endswith("MULTIRUN") != is_sweep:
            mode = "a sweep" if is_sweep else "a single run"
            errors.append(f"{override.text}: this is {mode}. Remove the override.")
    return errors


def reject_hydra_overrides(overrides: Sequence[str], caller: str, *, allowed: Collection[str] = ()) -> None:
    """Raise ConfigError for `hydra` overrides given to a command or function that does not start a Hydra job.

    Args:
        overrides: All overrides.
        caller: The name of the command or function, for messages.
        allowed: The `hydra.*` keys to accept anyway.
    """
    if unused := [override.text for override in read_overrides(overrides).hydra if override.key not in allowed]:
        raise ConfigError(*(f"{text}: applies to `llama-c4 train`, not to {caller}. Remove it." for text in unused))
