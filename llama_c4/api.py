"""Configure, prepare and train from a script or notebook, by the same functions as the commands.

Mistakes are exceptions, and the process goes on; what the commands print is printed here too.
"""

from __future__ import annotations

import reprlib
import sys
from pathlib import Path

from omegaconf import DictConfig

from llama_c4.config.compose import compose_config
from llama_c4.config.composition.dict_config import convert_dict_config
from llama_c4.config.composition.hydra_compose import merge_defaults
from llama_c4.config.composition.hydra_node import RUN_DIRS, reject_hydra_overrides
from llama_c4.config.composition.search_path import joined
from llama_c4.config.errors import ConfigError, StoppedError
from llama_c4.config.identity import run_folder
from llama_c4.config.legacy_presets import as_begun
from llama_c4.config.overrides.from_config import overrides_of
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.schema import RunConfig
from llama_c4.runtime.process_state import library_call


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


def _to_run_config(call: str, config: object) -> RunConfig:
    if isinstance(config, DictConfig):
        return convert_dict_config(config)
    if not isinstance(config, RunConfig):
        example = f"{call}(compose('experiment=demo'))"
        raise ConfigError(f"{call}({reprlib.repr(config)}): expected a DictConfig or a RunConfig, as in {example}")
    return config


@library_call()
def prepare(config: RunConfig | DictConfig) -> Path:
    """Make the token cache of a run, or check the one that is there; returns its folder.

    Raises:
        UserError: The corpus, the tokenizer or the cache that is there cannot be used.
    """
    from llama_c4.commands.prepare import run_preparation

    config = _to_run_config("prepare", config)
    run_preparation(config, verify=False)
    return Path(config.data.cache_dir)


@library_call()
def train(config: RunConfig | DictConfig) -> Path:
    """Train to the end of the budget, or on from where an earlier call was stopped; returns the run folder.

    Ctrl-C and the stop button of a notebook end it soon, with a state from which the same call goes on. Signals reach
    the main thread alone: in another one, set `training.stop_after_minutes`.

    Raises:
        KeyboardInterrupt: It was stopped by Ctrl-C.
        UserError: It cannot start, such as without its token cache.
        TrainingError: It cannot go on, or was stopped otherwise (`StoppedError`); its folder says why.
    """
    from llama_c4.run.wandb_agent import is_standalone_call, is_sweep_point, train_point
    from llama_c4.runtime.stop_signals import EXIT_INTERRUPTED

    config, standalone = _to_run_config("train", config), is_standalone_call()
    if standalone and is_sweep_point(config):
        code, place = train_point(config, lambda point: _train(point, standalone=True))
    else:
        code, place = _train(config, standalone=standalone), run_folder(config)
    if code == EXIT_INTERRUPTED:
        raise KeyboardInterrupt(f"{place}: stopped; the same call continues")
    if code:
        raise StoppedError(f"{place}: stopped; the same call continues")
    return place


def _train(config: RunConfig, *, standalone: bool) -> int:
    from llama_c4.commands.train import import_training
    from llama_c4.run.data_checks import is_done, prepared
    from llama_c4.run.hydra.job import describe_job, run_hydra_job
    from llama_c4.runtime.torch_import import uninterrupted

    work = words = None
    if not is_done(config):
        try:
            words = overrides_of(config)
        except ConfigError:  # a part of it cannot be typed: no command for messages
            words = None
        work = None if words is None else prepared(config, words)
    with uninterrupted():
        run_training = import_training()
        from llama_c4.runtime.torch_modes import default_torch_modes
    with default_torch_modes():
        return run_hydra_job(
            describe_job(config, words or []), lambda: run_training(config, work=work, standalone=standalone)
        )
