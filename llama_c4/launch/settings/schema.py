"""The resources and options of a job. `launcher_config` and `resources` read them from the user's settings."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Annotated, Any, Literal

from pydantic import Field, TypeAdapter

from llama_c4.config.conf_files import LAUNCH_KEY
from llama_c4.config.fields import list_leaves
from llama_c4.config.formatting import format_value
from llama_c4.config.schema import frozen, observation
from llama_c4.log import get_logger

logger = get_logger(__name__)

LAUNCHER_PREFIX = "hydra.launcher."
MEMORY_PATTERN = r"^[0-9]+[KMGT]?$"
TOTAL_GPUS, TOTAL_TASKS = "additional_parameters.gpus", "additional_parameters.ntasks"
"""The sbatch options that count GPUs and tasks per job instead of per node."""
Gpus = Annotated[int, Field(ge=0)] | Annotated[str, Field(pattern=r"^[\w.+-]+:[1-9][0-9]{0,5}$")]


@frozen
class LaunchConfig:
    """The resources and launcher options of a job. They are not part of a run's config or config hash.

    `conf/launch/NAME.yaml` lists the settings that the launcher NAME supports; the others are null for that launcher.
    `observation()` declares a field that does not affect training results; its arguments are pydantic constraints.
    """

    account: str | None = observation(min_length=1)
    partition: str | None = observation(min_length=1)
    qos: str | None = observation(min_length=1)
    constraint: str | None = observation(min_length=1)
    """Required node features, in sbatch's syntax."""
    gpus: Gpus | None = observation()
    """GPUs per node, as COUNT or TYPE:COUNT. A training job has one rank per GPU."""
    cpus: int | None = observation(gt=0)
    """CPU cores per task; null requests the share of a node's cores that matches the task's GPUs."""
    mem: str | None = observation(pattern=MEMORY_PATTERN)
    """Memory per node; a number without a unit is in MiB."""
    time: str | None = observation(pattern=r"^([0-9]+-)?[0-9]+(:[0-9]+){0,2}$")
    """Time limit per attempt: MINUTES, HOURS:MINUTES:SECONDS or DAYS-HOURS; 0 means no limit."""
    signal_seconds: int | None = observation(gt=0)
    """Seconds before the time limit at which a job is signalled to save a checkpoint and requeue itself."""
    restarts: int | None = observation(ge=0)
    """Maximum number of requeues after a preemption or at the time limit."""
    parallel: int | None = observation(gt=0)
    """Maximum number of concurrent jobs per stage."""
    max_array_size: int | None = observation(gt=0)
    """Maximum number of tasks per job array; null uses the scheduler's limit."""
    slots: int | None = observation(gt=0)
    """Maximum number of concurrent jobs on this machine."""
    python: str | None = observation(min_length=1)
    """The jobs' Python interpreter, which may use the variables in `environment`; null uses the current one."""
    setup: tuple[str, ...] | None = observation()
    """Bash commands to run at the start of a job."""
    environment: dict[str, dict[str, str | int]] | None = observation()
    """Architecture (the output of `uname -m`, or `any`) → environment variables of the jobs on it."""
    code_change: Literal["tell", "refuse"] | None = observation()
    """Action if the source code changed after submission: log a message (`tell`) or fail the job (`refuse`)."""
    detach: bool | None = observation()
    """Exit after submitting a sweep instead of waiting for its jobs."""
    exclude: str | None = observation(min_length=1)
    gres: str | None = observation(min_length=1)
    gpus_per_task: Gpus | None = observation()
    cpus_per_gpu: int | None = observation(gt=0)
    mem_per_cpu: str | None = observation(pattern=MEMORY_PATTERN)
    mem_per_gpu: str | None = observation(pattern=MEMORY_PATTERN)
    nodes: int | None = observation(default=1, gt=0)
    tasks_per_node: int | None = observation(default=1, gt=0)
    """Processes per node. For a training job with GPUs, `assign_ranks` replaces 1 with the number of GPUs per node."""
    max_num_timeout: int | None = observation(ge=0)
    """Maximum number of requeues at the time limit. Unlike `restarts`, it does not count preemptions."""
    name: str | None = observation(min_length=1)
    """Prefix of the job name; null uses the name of the sweep's folder."""
    comment: str | None = observation(min_length=1)
    submitit_folder: str | None = observation(min_length=1)
    """Folder of the batch scripts and SLURM's output, relative to the sweep's folder; null uses `jobs`."""
    stderr_to_stdout: bool | None = observation(default=False)
    use_srun: bool | None = observation(default=True)
    srun_args: tuple[str, ...] | None = observation()
    additional_parameters: dict[str, str | int | bool] | None = observation()
    """Additional sbatch options by their long names."""
    timeout_min: float | None = observation(ge=0)
    """Minutes after which a local job saves a checkpoint and stops; 0 means no limit. SLURM jobs use `time`."""
    mem_gb: float | None = observation(ge=0)
    """Memory of a local job in GiB, which limits the number of concurrent jobs. SLURM jobs use `mem`."""
    sources: dict[str, str] = observation(default_factory=dict)
    """Field → `KEY=VALUE` as the user wrote it, for messages. Not a setting."""

    @property
    def gpu_specs(self) -> dict[str, str]:
        """Field → comma-separated `[TYPE:]COUNT`, for each field that requests GPUs."""
        requests = {
            "gpus": self.gpus,
            "gpus_per_task": self.gpus_per_task,
            "gres": ",".join(split_gres(self.gres or "")[0]) or None,
            TOTAL_GPUS: (self.additional_parameters or {}).get("gpus"),
        }
        return {field: str(request) for field, request in requests.items() if request is not None}

    @property
    def gpu_requests(self) -> dict[str, int]:
        """Field → number of GPUs per job, for each field that requests GPUs."""
        count_pattern = re.compile(r"(?:^|[:,])([0-9]{1,9})(?=,|$)")
        multipliers = {"gpus_per_task": self.total_tasks or self.num_tasks, TOTAL_GPUS: 1}
        return {
            field: multipliers.get(field, self.nodes or 1) * sum(map(int, count_pattern.findall(spec)))
            for field, spec in self.gpu_specs.items()
        }

    @property
    def num_gpus(self) -> int | None:
        """Number of GPUs per job, however they are requested; None leaves it to the cluster."""
        return max(self.gpu_requests.values(), default=None)

    @property
    def gpus_per_node(self) -> int:
        """Number of GPUs that the job requests on each node."""
        return (self.num_gpus or 0) // (self.nodes or 1)

    @property
    def num_tasks(self) -> int:
        """Number of tasks per job."""
        return (self.nodes or 1) * (self.tasks_per_node or 1)

    @property
    def total_tasks(self) -> int | None:
        """The value of sbatch's `--ntasks`, if the user set it."""
        return int((self.additional_parameters or {}).get("ntasks", 0)) or None

    def describe(self, field: str) -> str:
        """Format a field as `KEY=VALUE`, in the user's spelling if the user set it."""
        option = field.partition(".")[2]
        value = (self.additional_parameters or {}).get(option) if option else getattr(self, field)
        return self.sources.get(field) or f"{field}={format_value(value)}"

    def describe_allocation(self) -> str:
        """Format the settings that determine the number of ranks."""
        fields = [field for field in ("nodes", "tasks_per_node") if getattr(self, field) != 1]
        fields += [*self.gpu_specs, *([TOTAL_TASKS] if self.total_tasks else [])]
        return " ".join(map(self.describe, fields))


LAUNCH_FIELDS = {leaf.key: leaf for leaf in list_leaves(LaunchConfig, "") if leaf.key != "sources"}


def load_resources(record: Mapping[str, Any]) -> LaunchConfig:
    """Build resources from plain values; missing fields are unset. Raises pydantic's ValidationError."""
    unset = {field: None for field, leaf in LAUNCH_FIELDS.items() if leaf.info.is_required()}
    return _build_adapter().validate_json(json.dumps({**unset, **record}, default=str))


@cache
def _build_adapter() -> TypeAdapter[LaunchConfig]:
    return TypeAdapter(LaunchConfig)


def split_gres(gres: str) -> tuple[list[str], str]:
    """Split sbatch's `--gres` into the GPU requests, each as `[TYPE:]COUNT`, and the remaining resources."""
    gpus, others = [], []
    for entry in gres.split(","):
        name, *parts = re.sub(r"^gres[:/]", "", entry.strip()).split(":")
        if name == "gpu":
            gpus.append(":".join(parts if parts and parts[-1].isdigit() else [*parts, "1"]))
        else:
            others.append(entry)
    return gpus, ",".join(others)


def split_launch(overrides: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split overrides into `launch.*` and the rest."""
    launch = [override for override in overrides if override.lstrip("+~").startswith(f"{LAUNCH_KEY}.")]
    return launch, [override for override in overrides if override not in launch]


def warn_about_idle_gpus(launch: LaunchConfig) -> None:
    """Warn if jobs that run in one process, such as analyses and evaluations, reserve several GPUs."""
    if (launch.num_gpus or 0) > 1:
        logger.warning(
            f"{launch.describe_allocation()}: a job uses only 1 of these GPUs. Set {LAUNCHER_PREFIX}gpus_per_node=1."
        )
