"""Record the names that the user chose, as `run.choices` and `run.overrides`. Labels are built from them.

They are settings so that every launcher, checkpoint and export carries them, but they are not part of the recipe.
"""

import hashlib
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from omegaconf import DictConfig, OmegaConf

from llama_c4.config.composition.hydra_files import LoadedFile, list_selected_groups
from llama_c4.config.conf_files import SHAPE_FIELDS, get_model_names
from llama_c4.config.dotted_keys import flatten_keys, get_dotted
from llama_c4.config.fields import select_recipe_keys
from llama_c4.config.validation.validate import Tree


def record_choices(
    tree: Tree, choices: Mapping[str, object], files: Sequence[LoadedFile], overridden: Collection[str]
) -> dict[str, list[str]]:
    """Build the two settings of the `run` section.

    Args:
        tree: The resolved settings.
        choices: Config group → selected file, as in `hydra.runtime.choices`.
        files: The files that were read, as far as they are known.
        overridden: The keys and groups on the command line.
    """
    entries = []
    for group, choice in choices.items():
        if group.startswith(("hydra/", "_", "model/_")) or str(choice) == "None":
            continue
        top_level_group = group.partition("@")[0].partition("/")[0]  # of GROUP/SUBGROUP@PACKAGE
        group_files = [file for file in files if file.group == top_level_group]
        is_built_in = group_files and all(file.is_built_in for file in group_files)
        if not is_built_in or _still_applies(tree, group, str(choice), group_files, is_overridden=group in overridden):
            entries.append(f"{group}={choice}#{hash_files(group_files)}")
    return {"choices": entries, "overrides": select_recipe_keys(overridden)}


def list_interpolated_keys(config: DictConfig, tree: Tree) -> list[str]:
    """List the recipe settings that other recipe settings are computed from."""
    unresolved: Any = OmegaConf.to_container(config)
    keys = set(tree["run"].get("interpolated", ()))  # a saved config has only the results
    formulas = {key: str(value) for key, value in flatten_keys(unresolved).items() if "${" in str(value)}
    for key in select_recipe_keys(formulas):
        keys.update(list_references(key, formulas[key]))
    return select_recipe_keys(key for key in keys if key.partition(".")[0] in tree)


def list_references(key: str, formula: str) -> list[str]:
    """List the keys that the value of a key interpolates. For `${table.${name}}`, those are `table` and `name`."""
    references = []
    for dots, name in re.findall(r"(?:\$\{|oc\.select:)\s*(\.*)([\w.]+)", formula):
        parents = key.split(".")[: -len(dots)] if dots else []  # ${.lr} is relative
        references.append(".".join([*parents, name]).rstrip("."))
    return references


def _still_applies(tree: Tree, group: str, choice: str, files: Sequence[LoadedFile], *, is_overridden: bool) -> bool:
    """Check whether a built-in file describes the run. A `_target_`, another file or a source may have replaced it."""
    if choice == "custom":
        return False
    if group == "model":
        shape = tuple(get_dotted(tree, f"model.{field}") for field in SHAPE_FIELDS)
        return is_overridden or any(name == choice and sizes == shape for sizes, name in get_model_names().items())
    name_key = f"{group}.name"
    names = [file.settings[name_key] for file in files if name_key in file.settings]
    return not names or get_dotted(tree, name_key) in names


def hash_files(files: Sequence[LoadedFile]) -> str:
    """Hash the recipe settings and the choices of a group's files; empty if they have none."""
    if not files:
        return "unknown"
    content = []
    for file in files:
        content += [(key, file.settings[key]) for key in select_recipe_keys(file.settings)]
    for file in files:
        if list_selected_groups(file.defaults):
            content.append(("defaults", file.defaults))
    if not content:
        return ""
    return hashlib.sha256(repr(content).encode()).hexdigest()[:8]
