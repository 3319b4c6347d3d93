"""Compose a configuration from a script or notebook.

The Python API runs the same code as the commands and logs the same messages, but raises exceptions instead of exiting.
"""

from __future__ import annotations

import reprlib

from omegaconf import DictConfig

from llama_c4.config.compose import compose_config
from llama_c4.config.composition.dict_config import convert_dict_config
from llama_c4.config.composition.hydra_compose import merge_defaults
from llama_c4.config.composition.hydra_node import RUN_DIRS, reject_hydra_overrides
from llama_c4.config.composition.search_path import join_config_dir_args
from llama_c4.config.errors import ConfigError
from llama_c4.config.legacy_presets import apply_legacy_presets
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.schema import RunConfig
from llama_c4.log import get_logger

logger = get_logger(__name__)


def compose(*words: str) -> RunConfig:
    """Compose and validate the configuration of a run.

    Args:
        words: Hydra overrides, as given to `llama-c4 train`: `"model=50m", "optim.lr=1e-3"`.

    Returns:
        Nested frozen dataclasses, accessed as in `config.optim.lr`.

    Raises:
        UserError: The configuration is invalid. The message lists every error.
    """
    if not all(isinstance(arg, str) for arg in words):
        raise ConfigError(
            "compose() takes each override as a separate string: compose('model=50m', 'optim.lr=1e-3'), or "
            "compose(*LIST)"
        )
    overrides = join_config_dir_args(words)
    reject_hydra_overrides(overrides, "compose()", allowed=RUN_DIRS)
    config = apply_legacy_presets(compose_config(overrides), overrides)
    files = merge_defaults(read_overrides(overrides))[0].files
    # Skip `_cli`, the Hydra settings of llama_c4's own command line, and sweep files.
    file_keys = {key for file in files if file.group not in ("_cli", "sweep") for key in file.settings}
    if ignored_keys := sorted(key for key in file_keys - {*RUN_DIRS} if key.startswith("hydra.")):
        logger.warning(
            f"{', '.join(ignored_keys)}: ignored by compose(). Only `llama-c4 train` applies Hydra settings."
        )
    return config


def to_run_config(caller: str, config: object) -> RunConfig:
    """Convert the argument of the API function named `caller` to a `RunConfig`."""
    if isinstance(config, DictConfig):
        return convert_dict_config(config)
    if not isinstance(config, RunConfig):
        example = f"{caller}(compose('experiment=demo'))"
        raise ConfigError(f"{caller}({reprlib.repr(config)}): expected a DictConfig or a RunConfig, as in {example}")
    return config
