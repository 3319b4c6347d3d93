"""What jobs are submitted with: `launch.KEY=VALUE` words over `conf/launch/NAME.yaml`, checked like everything else."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, Literal

from llama_c4.config.conf_files import LAUNCH, conf_dir
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import RunConfig, frozen, observation
from llama_c4.config.side_group import SideGroup
from llama_c4.config.yaml_text import read_tree


@frozen
class LaunchConfig:
    """A job of a sweep or campaign and how its cluster treats it; no part of a run's configuration or identity.

    `conf/launch/NAME.yaml` has the settings that mean something on the cluster NAME; the others are null there.
    """

    account: str | None = observation(min_length=1)
    partition: str | None = observation(min_length=1)
    qos: str | None = observation(min_length=1)
    constraint: str | None = observation(min_length=1)
    """Features that a node must have, as sbatch takes them."""
    gpus: int | None = observation(ge=0)
    """GPUs reserved for a job. Training uses `runtime.processes` of them."""
    cpus: int | None = observation(gt=0)
    """Cores of a job; null takes its GPUs' share of them."""
    mem: str | None = observation(pattern=r"^[0-9]+[KMGT]?$")
    """Memory of a job, in MiB without a letter."""
    time: str | None = observation(pattern=r"^([0-9]+-)?[0-9]+(:[0-9]+){0,2}$")
    """Time limit of one start: MINUTES, HOURS:MINUTES:SECONDS or DAYS-HOURS; 0 asks for none."""
    signal_seconds: int | None = observation(gt=0)
    """So long before the time limit a job is told to save its state, and goes back into the queue."""
    restarts: int | None = observation(ge=0)
    """How often a job that was preempted or met its time limit starts again."""
    parallel: int | None = observation(gt=0)
    """Most jobs of one stage at a time."""
    max_array_size: int | None = observation(gt=0)
    """Most jobs of one array; null asks the scheduler."""
    slots: int | None = observation(gt=0)
    """Most jobs on this machine at a time."""
    python: str | None = observation(min_length=1)
    """Interpreter of the jobs, a word of bash that may hold variables of `environment`; null takes this one."""
    setup: tuple[str, ...] | None = observation()
    """Lines of bash that a job begins with."""
    environment: dict[str, dict[str, str | int]] | None = observation()
    """Architecture as `uname -m` tells it, or `any` → variables that a job has there."""
    code_change: Literal["tell", "refuse"] | None = observation()
    """What a job does that finds other code than it was submitted with."""
    detach: bool | None = observation()
    """A sweep is submitted and left alone."""


GROUP = SideGroup(
    LaunchConfig,
    head=LAUNCH,
    noun="a job",
    single="all jobs of a sweep are submitted with the same; type one of them",
)

split_launch = GROUP.split
"""The words about jobs, `launch.KEY=VALUE`, and the other ones."""


def launch_of_words(cluster: str, words: Sequence[str] = ()) -> LaunchConfig:
    """What jobs of a cluster are submitted with.

    Args:
        cluster: A name of `conf/launch`.
        words: As typed, `launch.KEY=VALUE`.
    Raises:
        ConfigError: With every fault; a setting that means nothing on this cluster is one.
    """
    return GROUP.of_words(words, _defaults(cluster), place=f"the launcher {cluster}")


def typed_launch(cluster: str, words: Sequence[str]) -> dict[str, Any]:
    """The same, but only what is typed: name → value."""
    settings, names = launch_of_words(cluster, words), (word.lstrip("+").partition("=")[0] for word in words)
    return {name: getattr(settings, name) for name in (name.strip().removeprefix(f"{LAUNCH}.") for name in names)}


def launch_of_settings(cluster: str, settings: Mapping[str, Any], *, key: str) -> LaunchConfig:
    """What jobs of a cluster are submitted with, from a file.

    Settings that mean nothing on this cluster have no effect here: one file serves several clusters.

    Args:
        cluster: A name of `conf/launch`.
        settings: Name → value.
        key: What the file calls them, for messages.
    Raises:
        ConfigError: With every fault.
    """
    unknown = [GROUP.unknown(f"{key}.{name}", name) for name in settings if name not in GROUP.leaves]
    if unknown:
        raise ConfigError(*unknown)
    return GROUP.of_settings(settings, _defaults(cluster), key=key)


def warn_about_idle_gpus(launch: LaunchConfig, runs: Sequence[RunConfig] = ()) -> None:
    """Warn if jobs reserve more GPUs than they use.

    Args:
        launch: The jobs' resources.
        runs: The runs they train; empty for analyses and evaluations, which use one GPU.
    """
    used = min((run.runtime.processes for run in runs), default=1)
    if (launch.gpus or 0) > used:
        fix = f"Set launch.gpus={used}"
        if runs and all(run.topology.name == "sync" for run in runs):
            fix += f", or runtime.processes={launch.gpus} for data-parallel training"
        print(f"warning: launch.gpus={launch.gpus}: a job uses only {used} of these GPUs. {fix}.", file=sys.stderr)


@lru_cache(maxsize=8)
def _defaults(cluster: str) -> Mapping[str, Any]:
    return read_tree(conf_dir() / LAUNCH / f"{cluster}.yaml")
