"""Merge job settings from several sources and validate them as a `LaunchConfig`.

Each source (a file, a campaign stage, the command line) is read into a *layer*, which maps the fields of `LaunchConfig`
to values and remembers how the user wrote them. Values are validated after merging, so an override can correct a file.
"""

import math
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple

from pydantic import ValidationError

from llama_c4.config.conf_files import LAUNCH_KEY, conf_dir
from llama_c4.config.errors import ConfigError, did_you_mean
from llama_c4.config.formatting import format_value, reveal_confusable_characters
from llama_c4.config.yaml_io import read_tree
from llama_c4.launch.settings.schema import (
    LAUNCH_FIELDS,
    LAUNCHER_PREFIX,
    TOTAL_GPUS,
    LaunchConfig,
    get_tags,
    load_resources,
    split_gres,
)
lazy from llama_c4.launch.slurm.sbatch import FLAGS, OPTION_FIELDS, explain_rejection

ALIASES = {alias: field for field, alias in get_tags("alias").items()}
"""Key of hydra-submitit-launcher → field of `LaunchConfig`, where they differ."""
ADDITIONAL_PARAMETERS = "additional_parameters"
"""The field for extra sbatch options. A layer holds each option separately, as `additional_parameters.OPTION`."""
_REQUESTS = get_tags("requests") | {TOTAL_GPUS: "gpus"}
GPU_FIELDS = [field for field, kind in _REQUESTS.items() if kind == "gpus"]
MEMORY_FIELDS = [field for field, kind in _REQUESTS.items() if kind == "memory"]
CPU_FIELDS = [field for field, kind in _REQUESTS.items() if kind == "cpus"]
_BOOLEANS = {"yes": True, "on": True, "no": False, "off": False}
_EXPECTED_FORMATS = get_tags("expected")
_SRUN_TASK_COUNT = re.compile(r"(^| )(-[nN] ?|--(nodes|ntasks[a-z-]*)[= ])(?!1( |$))\d")
"""An srun option with a number of tasks or nodes other than 1, such as `-n4` or `--ntasks-per-node=2`."""


class Setting(NamedTuple):
    """A setting's key and value as the user wrote them, and the value converted for its field."""

    key: str
    written: Any
    value: Any

    @property
    def name(self) -> str:
        return self.key.rpartition(".")[2]

    def __str__(self) -> str:
        return reveal_confusable_characters(f"{self.key}={format_value(self.written)}")


Layer = dict[str, Setting]


@cache
def read_defaults(launcher: str) -> Mapping[str, Any]:
    """Return the fields that a launcher supports, with their defaults."""
    return read_tree(conf_dir() / LAUNCH_KEY / f"{launcher}.yaml")


def read_layer(launcher: str, settings: Mapping[str, Any], prefix: str) -> Layer:
    """Read one source of settings into a layer. Messages show each key with `prefix` in front.

    Raises:
        ConfigError: The source gives different values to the two names of a setting.
    """
    layer: Layer = {}
    for name, value in settings.items():
        field = name if name in read_defaults(launcher) else ALIASES.get(name, str(name))
        setting = Setting(f"{prefix}{name}", value, _convert(field, name, value))
        if field not in layer:
            layer[field] = setting
        if layer[field].value != setting.value:
            raise ConfigError(f"{layer[field]} and {setting} are the same setting. Remove one of them.")

    # Each sbatch option gets its own entry, so that layers merge option by option.
    if ADDITIONAL_PARAMETERS in layer and isinstance(layer[ADDITIONAL_PARAMETERS].value, dict):
        for name, value in layer.pop(ADDITIONAL_PARAMETERS).value.items():
            key = f"{prefix}{ADDITIONAL_PARAMETERS}.{name}"
            option = str(name).lstrip("-").replace("_", "-")
            if option in OPTION_FIELDS and value is not None:  # overrides the dedicated setting, as in submitit
                layer[OPTION_FIELDS[option]] = Setting(key, value, _convert(OPTION_FIELDS[option], option, value))
            else:
                text = str(value) if isinstance(value, float) else value
                converted = _BOOLEANS.get(str(value).lower(), text) if option in FLAGS else text
                layer[f"{ADDITIONAL_PARAMETERS}.{option}"] = Setting(key, value, converted)
    return layer


def _convert(field: str, name: str, value: Any) -> Any:
    """Convert a value, which may be the text of a number or boolean, to its field's type and unit.

    For example, `mem_gb=1.5` becomes "1536M" in the field `mem`. Invalid values are left to `build_resources`.
    """
    if field not in LAUNCH_FIELDS or not isinstance(value, (str, int, float)) or isinstance(value, bool):
        return value
    leaf = LAUNCH_FIELDS[field]
    text = str(value)
    if bool in leaf.types:
        return _BOOLEANS.get(text.lower(), value)
    if not leaf.is_text or field in (*MEMORY_FIELDS, "time"):
        with suppress(ValueError):  # 010, 1_000 and 1e3 are decimal numbers
            number = float(text)
            value = int(number) if number.is_integer() and abs(number) < 1e15 else number
            text = str(value)
    if field in MEMORY_FIELDS:
        size = re.fullmatch(r"([0-9]{1,15}(?:\.[0-9]+)?) ?(?:([KMGT])(?:I?B)?)?", text.upper())
        if size is None:
            return value
        number = float(size[1])
        default_unit = "G" if name == "mem_gb" else ""
        unit = size[2] or default_unit
        if number.is_integer():
            return f"{int(number)}{unit}"
        mebibytes_per_unit = {"K": 1 / 1024, "M": 1, "G": 1024, "T": 1024**2}[unit or "M"]
        return f"{math.ceil(number * mebibytes_per_unit)}M"
    if leaf.is_text and not leaf.is_list:
        return text or None
    return value


def merge_layers(*layers: Layer) -> Layer:
    """Merge layers, with later layers taking precedence.

    A layer that requests CPUs, memory or GPUs also removes the earlier layers' other settings for that resource. For
    example, `mem` removes `mem_per_cpu`, because sbatch would reject the combination.
    """
    merged: Layer = {}
    for layer in layers:
        # The request "a100:2" has the type "a100".
        gpu_types = re.findall(r"([^:,\s]+):\d+", " ".join(list_gpu_requests(merged)))
        for fields in (CPU_FIELDS, MEMORY_FIELDS):
            if any(layer[field].value is not None for field in fields if field in layer):
                merged = {field: setting for field, setting in merged.items() if field not in fields}
        if list_gpu_requests(layer):
            merged = _drop_gpu_requests(merged)
        merged |= layer

        # A plain count changes the number of GPUs, not their type.
        gpus = layer.get("gpus")
        if len(gpu_types) == 1 and gpus and type(gpus.value) is int and gpus.value > 0:
            merged["gpus"] = gpus._replace(value=f"{gpu_types[0]}:{gpus.value}")
    return merged


def _drop_gpu_requests(layer: Layer) -> Layer:
    """Return a layer without its GPU settings. For example, `gres=gpu:2,nvme:1` becomes `gres=nvme:1`."""
    remaining = {field: setting for field, setting in layer.items() if field not in GPU_FIELDS}
    if gres := layer.get("gres"):
        _, non_gpu_gres = split_gres(str(gres.value or ""))
        if non_gpu_gres:
            remaining["gres"] = Setting(gres.key, non_gpu_gres, non_gpu_gres)
    return remaining


def list_gpu_requests(layer: Layer) -> list[str]:
    """List a layer's GPU requests, each as `[TYPE:]COUNT`."""
    requests = {}
    for field in GPU_FIELDS:
        if field in layer and layer[field].value is not None:
            requests[field] = str(layer[field].value)
    gres_requests, _ = split_gres(requests.pop("gres", ""))
    return [*gres_requests, *requests.values()]


def dump_layer(layer: Layer) -> dict[str, Any]:
    """Return a layer's values as nested settings, by field name."""
    settings = {}
    options = {}
    for field, setting in layer.items():
        if "." not in field:
            settings[field] = setting.value
        elif setting.value is not None:
            option = field.partition(".")[2]  # of additional_parameters.OPTION
            options[option] = setting.value
    return {ADDITIONAL_PARAMETERS: options, **settings} if options else settings


def build_resources(launcher: str, layer: Layer, *, portable: bool = False) -> LaunchConfig:
    """Validate settings and fill in the launcher's defaults.

    Args:
        portable: Accept settings of other launchers, which a campaign file may contain.
    Raises:
        ConfigError: With one message per invalid setting.
    """
    defaults = read_defaults(launcher)
    errors = check_keys(launcher, layer, portable=portable)
    layer = {field: setting for field, setting in layer.items() if field not in errors}
    errors |= _check_values(layer, defaults)
    valid = {field: setting for field, setting in layer.items() if field not in errors}
    sources = {field: str(setting) for field, setting in valid.items()}  # each setting as the user wrote it
    try:
        resources = load_resources({**defaults, **dump_layer(valid), "sources": sources})
    except ValidationError as error:
        for details in error.errors():
            field = str(details["loc"][0])
            setting = layer[field]
            expected = _EXPECTED_FORMATS.get(setting.name) or _EXPECTED_FORMATS.get(field) or LAUNCH_FIELDS[field].rule
            hint = " Quote values that are text." if isinstance(setting.value, (bool, list, dict)) else ""
            errors[field] = f"{setting}: expected {expected}.{hint}"
    if errors:
        raise ConfigError(*errors.values())
    return resources


def read_resources(launcher: str, settings: Mapping[str, Any], *, key: str) -> LaunchConfig:
    """Validate the resources that a campaign stores under `key`. Raises ConfigError."""
    resources = build_resources(launcher, read_layer(launcher, settings, f"{key}."), portable=True)
    # The stored values were merged from several sources, so errors must not attribute them to `key`.
    resources.sources.clear()
    return resources


def check_keys(launcher: str, layer: Layer, *, portable: bool = False) -> dict[str, str]:
    """Return field → error for unknown settings and, unless `portable`, settings that the launcher does not support."""
    submitit_names = get_tags("alias")
    supported = [submitit_names.get(field, field) for field in read_defaults(launcher)]
    errors = {}
    for field, setting in layer.items():
        base_field = ADDITIONAL_PARAMETERS if field.startswith(f"{ADDITIONAL_PARAMETERS}.") else field
        if base_field not in LAUNCH_FIELDS:
            prefix = setting.key.removesuffix(field)
            known_names = [*supported, *read_defaults(launcher)]
            suggestion = did_you_mean(field, known_names, prefix=prefix, cutoff=0.7, capital=True)
            hint = suggestion or f"Available: {', '.join(supported)}."
            if ADDITIONAL_PARAMETERS in supported:
                hint += f" Other sbatch options belong in {prefix}{ADDITIONAL_PARAMETERS}."
            errors[field] = f"{setting}: unknown launcher setting. {hint}"
        elif portable or setting.value is None:
            continue
        elif base_field not in read_defaults(launcher):
            errors[field] = f"{setting}: not supported by the {launcher} launcher. Available: {', '.join(supported)}."
        elif launcher != "slurm" and field == "gpus" and isinstance(setting.value, str):
            errors[field] = f"{setting}: expected a number. Select local GPUs with CUDA_VISIBLE_DEVICES."
    return errors


def _check_values(layer: Layer, defaults: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield (field, error) for the rules that the field types do not express."""
    for field, setting in layer.items():
        value = setting.value
        if value is None:
            if defaults.get(field) not in (None, [], {}):
                yield field, f"{setting}: expected a value (default: {format_value(defaults[field])})."
        elif "." in field:  # additional_parameters.OPTION
            if reason := explain_rejection(field.partition(".")[2], value):
                yield field, f"{setting}: {reason}. Remove it or set it to null."
        elif isinstance(value, str) and not value.isprintable():
            yield field, f"{setting}: expected one line of text. Shell commands belong in {LAUNCHER_PREFIX}setup."
        elif field == "srun_args" and isinstance(value, list) and value:
            if "use_srun" in layer and layer["use_srun"].value is False:
                yield field, f"{setting}: has no effect with {layer['use_srun']}. Remove one of them."
            elif _SRUN_TASK_COUNT.search(" ".join(map(str, value))):
                hint = f"Use {LAUNCHER_PREFIX}nodes with gpus_per_node or tasks_per_node"
                yield field, f"{setting}: the allocation determines the number of tasks. {hint}."
