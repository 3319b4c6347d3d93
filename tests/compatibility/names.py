"""List the names that this checkout offers its users, in the form of released_names.yaml."""

import argparse
import inspect
import pkgutil
from collections import defaultdict
from pathlib import Path

from llama_c4.commands.main import build_parser
from llama_c4.config.fields import ENTRY_SCHEMAS, list_leaves
from llama_c4.config.schema import RunConfig
from tests.checkout import ROOT

NAMES_FILE = Path(__file__).with_name("released_names.yaml")


def list_flags() -> dict[str, set[str]]:
    """Map each command and alias to its flags: `export` → `--to`, `--as`, …"""
    actions = build_parser()._actions
    (subparsers,) = [action for action in actions if isinstance(action, argparse._SubParsersAction)]
    flags = defaultdict(set)
    for command, parser in subparsers.choices.items():
        for action in parser._actions:
            flags[command].update(action.option_strings)
    return dict(flags)


def list_config_files() -> dict[str, set[str]]:
    """Map each config folder to its choices: `conf/optim` → `adamw`, `muon`, …"""
    choices = defaultdict(set)
    for top_folder in ("conf", "sweeps"):
        for path in (ROOT / top_folder).rglob("[!_]*.yaml"):
            folder = path.parent.relative_to(ROOT)
            choices[str(folder)].add(path.stem)
    choices["conf/runtime"].discard("tuned")  # written on the user's machine
    return dict(choices)


def list_config_keys() -> dict[str, set[str]]:
    """Map each config section to the keys of all its variants: `optim` → `lr`, `momentum`, …"""
    leaves = list_leaves(RunConfig, "")
    for section, schema in ENTRY_SCHEMAS.items():
        leaves += list_leaves(schema, f"{section}.NAME.")

    keys = defaultdict(set)
    for leaf in leaves:
        if leaf.key not in ENTRY_SCHEMAS:
            section, _, key = leaf.key.rpartition(".")
            keys[section].add(key)
    return dict(keys)


def list_parameters(import_path: str) -> set[str]:
    """Import a name such as `llama_c4:load` and list its public parameters. Constants and exceptions have none."""
    value = pkgutil.resolve_name(import_path)
    is_exception = inspect.isclass(value) and issubclass(value, Exception)
    if is_exception or not callable(value):
        return set()
    # Type aliases, protocols and the schema's classes report `*args, **kwargs`, which depends on library versions.
    parameters = set(inspect.signature(value).parameters) - {"args", "kwargs"}
    return {name for name in parameters if not name.startswith("_")}
