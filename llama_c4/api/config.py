"""Configure, prepare and train from a script or notebook, by the same functions as the commands.

Mistakes are exceptions, and the process goes on; what the commands print is printed here too.
"""

from __future__ import annotations

import reprlib
import sys

from omegaconf import DictConfig

from llama_c4.config.compose import compose_config
from llama_c4.config.composition.dict_config import convert_dict_config
from llama_c4.config.composition.hydra_compose import merge_defaults
from llama_c4.config.composition.hydra_node import RUN_DIRS, reject_hydra_overrides
from llama_c4.config.composition.search_path import joined
from llama_c4.config.errors import ConfigError
from llama_c4.config.legacy_presets import as_begun
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.schema import RunConfig


def compose(*words: str) -> RunConfig:
    """The configuration of a run.

    Args:
        words: What one types behind `llama-c4 train`, such as `"model=50m", "optim.lr=1e-3"`.
    Returns:
        A frozen tree: `config.optim.lr`.
    Raises:
        UserError: It tells every fault that was found.
    """
    if not all(isinstance(word, str) for word in words):
        raise ConfigError("compose takes each word by itself: compose('model=50m', 'optim.lr=1e-3'), or compose(*LIST)")
    overrides = joined(words)
    reject_hydra_overrides(overrides, "compose()", allowed=RUN_DIRS)
    config = as_begun(compose_config(overrides), overrides)
    files = merge_defaults(read_overrides(overrides))[0].files
    keys = {key for file in files if file.group not in ("_cli", "sweep") for key in file.settings}
    if unused := sorted(key for key in keys - {*RUN_DIRS} if key.startswith("hydra.")):
        print(f"note: {', '.join(unused)}: applied by `llama-c4 train`, not by compose()", file=sys.stderr)
    return config


def to_run_config(call: str, config: object) -> RunConfig:
    if isinstance(config, DictConfig):
        return convert_dict_config(config)
    if not isinstance(config, RunConfig):
        example = f"{call}(compose('experiment=demo'))"
        raise ConfigError(f"{call}({reprlib.repr(config)}): expected a DictConfig or a RunConfig, as in {example}")
    return config
