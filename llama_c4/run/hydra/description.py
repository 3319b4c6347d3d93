"""Capture a job's Hydra settings, so that another process can run the job without the user's config files."""

import dataclasses
import os
import pickle
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import Any, cast

from hydra.conf import HydraConf
from hydra.core.utils import setup_globals
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf

from llama_c4.config.composition.interpolation import (
    escape_interpolations,
    map_text,
    read_unresolved,
    register_resolver,
)
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import run_folder
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.schema import RunConfig
lazy from llama_c4.config.composition.hydra_compose import compose_hydra, use_as_hydra_config
lazy from llama_c4.config.composition.hydra_node import UNSET_DIR, format_override_dirname
lazy from llama_c4.config.overrides.from_config import to_overrides

_RUN_NODES = tuple(field.name for field in dataclasses.fields(RunConfig))
_RUN_PREFIXES = tuple(f"{name}." for name in _RUN_NODES)
_INTERNAL_NODES = ("preset", "control", "widen")


@dataclasses.dataclass(frozen=True, kw_only=True)
class HydraJob:
    """A run with its Hydra settings. Picklable.

    Attributes:
        settings: YAML of the `hydra` node and the user's extra top-level nodes. Only `${now:...}` is resolved, so the
            text holds no values from the environment.
        overrides: `hydra.overrides.task`.
        num: `hydra.job.num`; None in a single run.
        scheduler_id: `hydra.job.id`, if a scheduler started the job.
        copied_env: Values of `hydra.job.env_copy` in the launching process. They may be secrets.
        inherits_env: True if the parent process has already applied `hydra.job.env_set`. It must not be applied again,
            because a value may append to the variable's previous value.
        resume: The folder given to `--resume`, whose `.hydra/` is not overwritten.
    """

    config: RunConfig
    settings: str
    overrides: tuple[str, ...] = ()
    num: int | None = None
    scheduler_id: str | None = None
    copied_env: Mapping[str, str] = dataclasses.field(default_factory=dict, repr=False)
    inherits_env: bool = False
    resume: Path | None = None

    @property
    def folder(self) -> Path:
        """The absolute path of the run folder."""
        return (self.resume or run_folder(self.config)).absolute()


def describe_job(config: RunConfig, overrides: Sequence[str], *, job_num: int | None = None) -> HydraJob:
    """Compose the Hydra settings of a run.

    Args:
        overrides: The overrides that produced `config`, including `--config-dir=` and `hydra...` overrides.
        job_num: `hydra.job.num`; None in a single run.
    """
    return describe_jobs([(config, overrides, job_num)])[0]


def describe_config(config: RunConfig, *, job_num: int | None = None) -> HydraJob:
    """Build the job of a config whose command line is unknown, with default Hydra settings and derived overrides."""
    try:
        overrides = to_overrides(config)
    except ConfigError:  # some values cannot be written as overrides; config.yaml still has them
        overrides = []
    return describe_job(config, overrides, job_num=job_num)


def describe_jobs(runs: Iterable[tuple[RunConfig, Sequence[str], int | None]]) -> list[HydraJob]:
    """Call `describe_job` for many runs, composing only once for runs that differ only in training settings."""
    composed: dict[tuple[str, ...], tuple[str, dict[str, str]]] = {}
    jobs = []
    for config, overrides, num in runs:
        key = tuple(text for text in overrides if not text.lstrip("+~").startswith(_RUN_PREFIXES))
        if key not in composed:
            composed[key] = _extract_settings(compose_hydra(overrides, job_num=num))
        settings, copied_env = composed[key]
        task = tuple(override.for_hydra for override in read_overrides(overrides).task)
        jobs.append(HydraJob(config=config, settings=settings, overrides=task, num=num, copied_env=copied_env))
    return jobs


def _extract_settings(full_config: DictConfig) -> tuple[str, dict[str, str]]:
    """Return the `settings` and `copied_env` of a `HydraJob`."""
    tree = cast("dict[str, Any]", OmegaConf.to_container(full_config, enum_to_str=True))
    with use_as_hydra_config(full_config):
        names = list(full_config.hydra.job.env_copy)
    # Hydra copies env_copy values into env_set. Store references instead, so that secrets are not written to files.
    tree["hydra"]["job"]["env_set"] |= {name: f"${{oc.env:{name}}}" for name in names}

    settings = {name: node for name, node in tree.items() if name not in (*_RUN_NODES, *_INTERNAL_NODES)}
    settings_text = str(settings)
    for name in _INTERNAL_NODES:
        is_interpolated = "${" + name in settings_text
        if name in tree and is_interpolated:
            settings[name] = tree[name]

    def format_timestamp(match: re.Match[str]) -> str:
        full_config["_timestamp"] = match[0]  # this config's resolver cache holds the time of the command
        return str(full_config["_timestamp"])

    settings = map_text(settings, partial(re.sub, r"(?<!\\)\$\{now:[^${},]+\}", format_timestamp))
    copied_env = {name: os.environ[name] for name in names if name in os.environ}
    return OmegaConf.to_yaml(settings), copied_env


def build_full_config(job: HydraJob) -> DictConfig:
    """Build the config that callbacks and `HydraConfig` expose: run settings, extra nodes and the `hydra` node."""
    register_resolver()
    if not OmegaConf.has_resolver("hydra"):  # composing registers Hydra's resolvers; a submitted job skips that
        setup_globals()
    hydra, extra_nodes = pickle.loads(_parse_settings(job.settings))
    hydra.mode = RunMode.RUN if job.num is None else RunMode.MULTIRUN
    hydra.overrides.task = list(job.overrides)
    hydra.run.dir = hydra.runtime.output_dir = escape_interpolations(str(job.folder))
    if job.num is not None:
        hydra.job.num, hydra.job.id = job.num, job.scheduler_id or str(job.num)
        if read_unresolved(hydra.sweep, "subdir") == UNSET_DIR:
            hydra.sweep.subdir = escape_interpolations(job.folder.name)
        if read_unresolved(hydra.sweep, "dir") == UNSET_DIR:
            hydra.sweep.dir = escape_interpolations(str(job.folder.parent))
    full_config = OmegaConf.create(build_run_nodes(job.config))
    full_config.merge_with(extra_nodes)
    full_config.hydra = hydra
    job_node = full_config.hydra.job
    job_node.override_dirname = format_override_dirname(job_node.config.override_dirname, job.overrides)
    return full_config


@lru_cache(maxsize=16)  # a job is built several times, and the jobs of a sweep share their settings
def _parse_settings(text: str) -> bytes:
    """Parse `HydraJob.settings` to the `hydra` node and the extra nodes, pickled so that each caller gets a copy."""
    settings = cast("DictConfig", OmegaConf.create(text))
    hydra = pickle.loads(_pickle_hydra_schema())
    OmegaConf.set_struct(hydra, False)
    del hydra["defaults"]
    hydra.merge_with(settings.pop("hydra"))
    return pickle.dumps((hydra, settings))


@cache
def _pickle_hydra_schema() -> bytes:
    """Pickle Hydra's structured config, which is 25 times as fast to unpickle as to build."""
    return pickle.dumps(OmegaConf.structured(HydraConf))


def build_run_nodes(config: RunConfig) -> dict[str, Any]:
    """Convert the run's settings to dicts and lists, escaping `${` so that OmegaConf does not interpolate it."""
    return cast("dict[str, Any]", escape_interpolations(dataclasses.asdict(config)))
