"""Reconstruct which settings of a `DictConfig` the user has chosen, so that derived defaults do not replace them.

The evidence is Hydra's record of the overrides and files, if there is one, and every difference from the defaults.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, cast

from omegaconf import DictConfig, OmegaConf

from llama_c4.config.compose import compose_defaults, get_selected_choices
from llama_c4.config.composition.hydra_compose import Composition, compose_command, is_built_in
from llama_c4.config.composition.hydra_files import read_package
from llama_c4.config.conf_files import group_choices
from llama_c4.config.dotted_keys import flatten_keys, get_dotted
from llama_c4.config.yaml_io import read_text


def list_overridden(hydra: DictConfig | None) -> set[str]:
    """List the keys and groups on the application's command line."""
    return {text.lstrip("+~").partition("=")[0] for text in hydra.overrides.task} if hydra else set()


def find_user_choices(values: Mapping[str, Any], hydra: DictConfig | None) -> tuple[set[str], Composition]:
    """Find the keys and groups that the user has set.

    Args:
        values: Dotted key → unresolved value.
        hydra: Hydra's own node, if it is available.
    Returns:
        These keys and groups, and the composition of the built-in files that the user has selected.
    """
    chosen = list_overridden(hydra) | set(_list_file_keys(hydra) if hydra else ())
    recorded = hydra.runtime.choices if hydra else {}
    default_choices, defaults = get_selected_choices([]), compose_defaults([])
    choices = []
    for group, options in group_choices().items():
        if "/" in group or group == "sweep":
            continue
        choice, name = recorded.get(group), values.get(f"{group}.name")
        if choice is not None and (group in chosen or choice != default_choices.get(group)):
            chosen.add(group)
        elif name != get_dotted(defaults, f"{group}.name"):
            chosen.add(group)
            choice = name
        if group in chosen and choice in options:
            choices.append(f"{group}={choice}")
    selected = compose_command(choices)
    built_in = flatten_keys(cast("Any", OmegaConf.to_container(selected.config)))
    return chosen | {key for key, value in values.items() if key not in built_in or built_in[key] != value}, selected


def _list_file_keys(hydra: DictConfig) -> Iterator[str]:
    """Yield the keys and groups that are set in the application's primary config and in its selected group files."""
    names = [("", OmegaConf.select(hydra, "job.config_name"))]
    names += [(group, choice) for group, choice in hydra.runtime.choices.items() if not group.startswith("hydra/")]
    folders = [Path(source.path) for source in hydra.runtime.get("config_sources") or () if source.schema == "file"]
    for group, name in names:
        paths = (folder / group / f"{str(name).removesuffix('.yaml')}.yaml" for folder in folders)
        if (path := next(filter(Path.is_file, paths), None)) is None or is_built_in(path):
            continue
        text = read_text(path)
        tree: Any = OmegaConf.to_container(OmegaConf.create(text))
        if not isinstance(tree, dict):
            continue
        entries = (key for entry in tree.pop("defaults", None) or () if isinstance(entry, dict) for key in entry)
        yield from (entry.split()[-1].strip("/").partition("@")[0] for entry in entries)
        package = (read_package(text) or group.replace("/", ".")).removeprefix("_global_")
        yield from flatten_keys(tree, f"{package}.".lstrip("."))
