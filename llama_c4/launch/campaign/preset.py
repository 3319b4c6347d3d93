"""Export a campaign's hyperparameters as a preset: a file for `conf/experiment`, selected with `experiment=NAME`."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

from llama_c4.config.compose import load_config
from llama_c4.config.dotted_keys import flatten_keys, get_dotted, set_dotted
from llama_c4.config.fields import to_stored_key
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.yaml_io import write_tree


def format_preset(config_file: Path, overrides: Sequence[str], *, comment: str) -> str:
    """Format a run's overrides, except the seed, as the YAML text of a preset.

    Args:
        config_file: The run's resolved config, from which the values of the overridden keys are read.
        comment: The line of text at the top of the file.
    """
    parsed = read_overrides(overrides)
    settings = dataclasses.asdict(cast("Any", load_config(config_file)))
    experiments = [o.value for group, o in parsed.choices.items() if group == "experiment"]
    choices = {group: o.parse_value() for group, o in parsed.choices.items() if group != "experiment"}
    defaults = [*experiments, *({f"override /{group}": choice} for group, choice in choices.items())]
    tree: dict[str, Any] = {"defaults": [*defaults, "_self_"]} if experiments else {"defaults": defaults}
    # Sections count as keys too, because the argument of a custom class can be a mapping.
    stored_keys = {key.rsplit(".", depth)[0] for key in flatten_keys(settings) for depth in range(key.count(".") + 1)}
    for key in parsed.values:
        if key != "runtime.seed":
            set_dotted(tree, key, get_dotted(settings, to_stored_key(key, stored_keys)))
    return f"# @package _global_\n# {comment}\n{write_tree({k: v for k, v in tree.items() if v})}"
