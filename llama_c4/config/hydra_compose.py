"""Compose the full Hydra config of a command, including the `hydra` node."""

from __future__ import annotations

from collections.abc import Sequence

from hydra import compose
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf

from llama_c4.config.errors import ConfigError
from llama_c4.config.hydra_files import hydra_started
from llama_c4.config.overrides import read_overrides

UNSET_DIR = "."
"""Default of `hydra.run.dir`, `hydra.sweep.dir` and `hydra.sweep.subdir`: `run.*` determines the run folder."""


def compose_hydra(overrides: Sequence[str], *, job_num: int | None = None) -> DictConfig:
    """Return a new, unresolved config. Overrides with several values are skipped, as in Hydra's sweep config."""
    request, parser = read_overrides(overrides), OverridesParser.create()
    texts = [f"++{text}" if text.startswith("hydra.") else text for text in request.for_hydra]
    try:
        with hydra_started(request.folders):
            single = [text for text in texts if not parser.parse_override(text).is_sweep_override()]
            config = compose("train", overrides=single, return_hydra_config=True)
    except HydraException as error:
        raise ConfigError(str(error)) from error
    OmegaConf.set_struct(config, False)
    if job_num is not None:
        config.hydra.mode, config.hydra.job.num, config.hydra.job.id = RunMode.MULTIRUN, job_num, str(job_num)
    return config
