"""What a SLURM would refuse, or keep in its queue for ever, asked before anything is submitted."""

from __future__ import annotations

import math
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence

from llama_c4.launch.settings.schema import LAUNCHER, LaunchConfig
from llama_c4.launch.slurm import scheduler
from llama_c4.launch.slurm.cpu_share import cores_of, gpus_of, with_share_of_cores
from llama_c4.launch.slurm.environment import GPU_VARIABLES, cluster_of, for_sbatch
from llama_c4.launch.slurm.sbatch import build_arguments
from llama_c4.launch.stages import Stage

_UNITS = {1: (60,), 2: (60, 1), 3: (3600, 60, 1)}
"""Number of parts of a time without days → seconds of each: MINUTES, MINUTES:SECONDS, HOURS:MINUTES:SECONDS."""
_MEBIBYTES = {"K": 2**-10, "G": 2**10, "T": 2**20}
PASSING = (
    "Requested node configuration is not available",
    "Requested nodes are busy",
    "Job can not start due to maintenance reservation",
    "Invalid time specified",  # a reservation that begins later
)
"""What `sbatch --test-only` says of a job that no node can take now, while sbatch would keep it in the queue. All else
that it says, sbatch says too."""

NEEDS = ("cpus", "gpus", "mem", "constraint", "gres", "gpus_per_task", "cpus_per_gpu", "mem_per_cpu", "mem_per_gpu")
"""Settings that a node has to meet."""
CHOICES = ("account", "partition", "qos", "constraint", "gres", "exclude")
"""Settings that name something of the cluster."""


def refusals(stages: Sequence[Stage]) -> list[str]:
    """A line for every stage and reason; stages that are submitted alike share theirs.

    What only lets jobs wait, such as nodes that are drained, is printed. So is it where no GPU is asked for and
    nodes have some.
    """
    for setting in {s.resources.describe("max_num_timeout") for s in stages if s.resources.max_num_timeout == 0}:
        print(
            f"warning: {setting}: a job that reaches its time limit saves a checkpoint but is not requeued. "
            f"Set {LAUNCHER}max_num_timeout=null to resume automatically.",
            file=sys.stderr,
        )
    alike: dict[str, list[Stage]] = {}
    for stage in stages:
        words = [*build_arguments(stage.resources), str(stage.resources.signal_seconds)]
        alike.setdefault(" ".join(words), []).append(stage)
    return [
        f"{names}: {reason}"
        for group in alike.values()
        for names in [", ".join(stage.name for stage in group)]
        for reason in _reasons(names, group[0].resources)
    ]


def _reasons(names: str, resources: LaunchConfig) -> Iterator[str]:
    cluster = cluster_of(os.environ)
    environ = for_sbatch(os.environ, resources, cluster)
    partitions = scheduler.partitions_named(environ.get("SBATCH_PARTITION", resources.partition), cluster)
    nodes = [(node, row) for row in partitions for node in scheduler.nodes(row.get("Nodes", ""), cluster)]
    asked = with_share_of_cores(resources, environ, cluster)
    refused = scheduler.refusal(build_arguments(asked), environ)
    if refused:
        is_for_nodes = any(words in refused for words in PASSING)
        if not (is_for_nodes and any(_is_enough(*node, asked) for node in nodes)):
            is_for_choice = re.search("invalid|account|partition|qos", refused, re.IGNORECASE)
            keys = NEEDS if is_for_nodes else CHOICES if is_for_choice else ()
            wishes = ", ".join(asked.describe(key) for key in keys if getattr(asked, key))
            lack = f"no node has {wishes}: ask for less" if is_for_nodes else f"it has {wishes}: change or leave out"
            lack = f"; {lack}" if wishes else ""
            share = "" if asked == resources else f" (with cpus={asked.cpus}, its share of a node; set cpus_per_task)"
            yield f"sbatch would refuse such a job: {refused}{lack}{share}"
            return
        print(f"{names}: no node can take such a job now; SLURM keeps it waiting until one can", flush=True)
    is_open = resources.num_gpus is None and not any(f"SBATCH_{name}" in environ for name in (*GPU_VARIABLES, "GRES"))
    if is_open and any(gpus_of(node) for node, _ in nodes):
        print(
            f"{names}: no GPU is asked for, and there are nodes with GPUs; "
            f"set {LAUNCHER}gpus_per_node=1, or 0 for none",
            flush=True,
        )
    key = "SBATCH_TIMELIMIT" if "SBATCH_TIMELIMIT" in environ else "time"
    time = environ.get(key, resources.time)
    if time is None:
        return
    limit = resources.describe(key) if key == "time" else f"{key}={time}"
    seconds, qos = seconds_of(time), environ.get("SBATCH_QOS", resources.qos)
    # A job that asks for more than its partition allows is taken by many clusters, and never starts.
    is_too_long = bool(partitions) and all(seconds_of(row["MaxTime"]) < seconds for row in partitions)
    if is_too_long and not (qos is not None and scheduler.may_exceed_partitions(qos)):
        allowed = ", ".join(f"{row['PartitionName']} allows {row['MaxTime']}" for row in partitions)
        yield (
            f"{limit} is more than its partition has ({allowed}), so it would never start; set less, or a qos "
            "that allows it"
        )
    if resources.signal_seconds is not None and seconds <= resources.signal_seconds:
        yield (
            f"{limit} is not longer than {resources.describe('signal_seconds')}, which a job gets to "
            "save its state: it would be told to stop when it begins; set more time or a lower signal_delay_s"
        )


def _is_enough(node: Mapping[str, str], partition: Mapping[str, str], wanted: LaunchConfig) -> bool:
    """Whether a node has what a job asks for, as far as its settings say, whatever state it is in."""
    gpus, free = wanted.num_gpus or 0, int(node["RealMemory"]) - int(node.get("MemSpecLimit", 0))
    cpus = wanted.cpus or (wanted.cpus_per_gpu or 0) * gpus or 1
    memory = wanted.mem or wanted.mem_per_cpu or wanted.mem_per_gpu or "0"
    multiplier = cpus if wanted.mem_per_cpu else gpus if wanted.mem_per_gpu else 1
    gpu_types = re.findall(r"([^:,]+):", ",".join(wanted.gpu_specs.values()))
    features = set(re.split(r"[][&|,()*]+", wanted.constraint or ""))
    return (
        cores_of(node, partition) >= cpus
        and gpus_of(node) >= gpus
        and all(f"gpu:{gpu_type}:" in node.get("Gres", "") for gpu_type in gpu_types)
        and free >= multiplier * int(memory.rstrip("KMGT")) * _MEBIBYTES.get(memory[-1], 1)
        and (wanted.constraint is None or bool(features & set(node["AvailableFeatures"].split(","))))
    )


def too_short(resources: LaunchConfig, seconds: float) -> str | None:
    """Why a run of so many seconds would not end in a job and all the starts that it may have; None where it would."""
    restarts, timeouts = resources.restarts or 0, resources.max_num_timeout
    field, requeues = (
        ("restarts", restarts) if timeouts is None or timeouts > restarts else ("max_num_timeout", timeouts)
    )
    starts = 1 + requeues
    if resources.time is None or seconds <= starts * (seconds_of(resources.time) - (resources.signal_seconds or 0)):
        return None
    return (
        f"a run takes about {seconds / 3600:.3g} hours, and {resources.describe('time')} "
        f"with {resources.describe(field)} "
        "ends it before; set more of either"
    )


def seconds_of(text: str) -> float:
    """A time as SLURM writes and takes it, in seconds; zero and words stand for no limit."""
    found = re.fullmatch(r"(?:(\d+)-)?(\d+(?::\d+){0,2})", text)
    if found is None:
        return math.inf
    parts = [int(part) for part in found[2].split(":")]
    units = (3600, 60, 1)[: len(parts)] if found[1] else _UNITS[len(parts)]
    seconds = int(found[1] or 0) * 86_400 + sum(part * unit for part, unit in zip(parts, units, strict=True))
    return seconds or math.inf
