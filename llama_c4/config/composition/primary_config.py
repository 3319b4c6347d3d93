"""Find and check the primary config that `--config-name` selects: a file with `defaults: [train, _self_]`.

Reports call the runs of mine.yaml `config_name=mine`.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from llama_c4.config.conf_files import CONFIG_DIR, CONFIG_NAME, SEARCH_PATH, TRAIN_CONFIG, conf_dir, suggest_conf
from llama_c4.config.dotted_keys import get_dotted
from llama_c4.config.errors import ConfigError, did_you_mean
from llama_c4.config.formatting import quote_path
from llama_c4.log import get_logger, log_once

logger = get_logger(__name__)

_BUILT_IN_SEARCH_PATH = ("pkg://llama_c4.conf", "pkg://llama_c4.sweeps")
_EXTEND_HINT = "keep only the settings that you change, and start it with:\n  defaults:\n    - train\n    - _self_"


def find_primary_config(name: str | None, folders: Sequence[Path]) -> Path | None:
    """Return the file of `--config-name`, or None for the built-in train.yaml. Raise ConfigError if there is none."""
    for folder in folders:
        copy = folder / f"{TRAIN_CONFIG}.yaml"
        if copy.is_file() and not folder.samefile(conf_dir()):
            message = (
                f"{copy} cannot replace the built-in train.yaml. Rename it to NAME.yaml to use it as the primary "
                f"config, with {CONFIG_NAME} NAME. In that file, {_EXTEND_HINT}"
            )
            if name is not None:
                raise ConfigError(message)
            log_once(logger.warning, message)
    if name is None or name == TRAIN_CONFIG:
        return None

    file = Path(f"{name}.yaml")
    candidates = [folder / file for folder in (*folders, conf_dir())]
    path = next(filter(os.path.isfile, candidates), None)
    if path is not None and not file.is_absolute():
        return path
    stems = [other.stem for folder in folders for other in folder.glob("*.yaml")]
    hint = suggest_conf(name, folders) or did_you_mean(name, stems, capital=True)
    hint = hint or f"The file must end in .yaml. Pass its directory to {CONFIG_DIR}."
    if file.is_file():
        hint = f"Use {CONFIG_DIR} {quote_path(file.parent)} {CONFIG_NAME} {file.stem}"
    searched = " or ".join(dict.fromkeys(map(str, candidates)))
    raise ConfigError(f"{CONFIG_NAME} {name}: expected a file in a config directory, at {searched}. {hint}")


def normalize_primary_config(tree: dict[str, Any], path: Path) -> None:
    """Add an implied `_self_` and remove the search path, in place. Raise ConfigError if the file extends nothing."""
    defaults = tree.get("defaults")
    if not isinstance(defaults, list) or not any(isinstance(entry, str) and entry != "_self_" for entry in defaults):
        raise ConfigError(explain_missing_base(path))
    if "_self_" not in defaults:
        defaults.append("_self_")

    if entries := get_dotted(tree, SEARCH_PATH):
        # Hydra would read other directories itself, and their files would be neither checked nor recorded.
        if not isinstance(entries, list) or any(entry not in _BUILT_IN_SEARCH_PATH for entry in entries):
            raise ConfigError(
                f"{path}: {SEARCH_PATH}={entries}: expected only {' and '.join(_BUILT_IN_SEARCH_PATH)}. Remove it, "
                f"and pass your directories to {CONFIG_DIR}."
            )
        del tree["hydra"]["searchpath"]


def explain_missing_base(path: Path) -> str:
    """Explain how to use a file that does not extend train.yaml. A copy of it would break with each new group."""
    if path.parent.name == "experiment":
        selection = f"{CONFIG_DIR} {quote_path(path.parent.parent)} experiment={path.stem}"
        return f"{path} is an experiment, not a primary config. Select it with {selection}"
    return f"{path}: a primary config must extend the built-in train.yaml. In that file, {_EXTEND_HINT}"
