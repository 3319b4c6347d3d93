"""Check a job's request against the cluster before submitting it.

Finds out whether SLURM would reject the job or keep it pending forever, and how many jobs the submit limits admit.
"""

import os
import re
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from llama_c4.config.formatting import escape_control_characters, format_count
from llama_c4.launch.job_arrays import JobArray
from llama_c4.launch.paths import locate_submitit_folder
from llama_c4.launch.settings.schema import DERIVED_FIELDS, LAUNCHER_PREFIX, LaunchConfig, get_tags
from llama_c4.launch.slurm import scheduler
from llama_c4.launch.slurm.request import complete_request
from llama_c4.launch.slurm.sbatch import GPU_VARIABLES, build_arguments, build_sbatch_environment, read_target_cluster
from llama_c4.launch.slurm.scheduler import SUBMIT_LIMITS, TRANSIENT_ERRORS, USER_SUBMIT_LIMITS, parse_time_limit
from llama_c4.launch.slurm.site import Site, count_gpus, count_node_cores, count_node_memory, parse_memory
from llama_c4.log import get_logger

logger = get_logger(__name__)

_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f]")
# See "filename pattern" in sbatch's manual; submitit's patterns are a subset. SLURM reads digits after % as a width,
# whatever follows them. It removes a backslash, and then replaces none of the patterns in the log's file name.
_FILENAME_PATTERN = re.compile(r"%(\d*[%AabJjNnrSstux]|\d+)|\\")
_FOLDER_HINT = "Choose another --folder or run.output_dir."


def check_arrays(arrays: Sequence[JobArray]) -> list[str]:
    """Return the reasons why SLURM would reject the arrays or never start them.

    Arrays with identical resources share their messages. Two conditions are logged instead of returned: no node can run
    a job right now (for example because nodes are drained), and a job requests no GPU although the nodes have GPUs.
    """
    never_requeued = [array for array in arrays if array.resources.max_num_timeout == 0]
    for setting in {array.resources.describe("max_num_timeout") for array in never_requeued}:
        logger.warning(
            f"{setting}: a job that reaches its time limit saves a checkpoint but is not requeued. "
            f"Set {LAUNCHER_PREFIX}max_num_timeout=null to resume automatically."
        )
    groups: dict[str, list[JobArray]] = {}
    for array in arrays:
        arguments = [*build_arguments(array.resources), str(array.resources.signal_seconds)]
        groups.setdefault(" ".join(arguments), []).append(array)

    errors = []
    for group in groups.values():
        names = ", ".join(array.name for array in group)
        for reason in _check_resources(names, group[0]):
            errors.append(f"{names}: {reason}")
    return errors


def check_folder_path(folder: Path, arrays: Sequence[JobArray]) -> list[str]:
    """Return an error if a job folder's absolute path has a control character, or a pattern that would be replaced.

    SLURM would misread a backslash, or a pattern such as `%j` or `%20`. Only `submitit_folder` may have patterns.
    """
    path = folder.resolve()
    printable_path = escape_control_characters(str(path))
    if match := _CONTROL_CHARACTER.search(str(path)):
        character = escape_control_characters(match[0])
        return [
            f"{printable_path}: on SLURM, expected a path without the control character {character}. {_FOLDER_HINT}"
        ]

    log_folders = [locate_submitit_folder(path, array.resources) for array in arrays]
    has_logs = any(log_folder.is_relative_to(path) for log_folder in log_folders)
    if has_logs and (match := _FILENAME_PATTERN.search(str(path))):
        return [f"{printable_path}: expected a path without `{match[0]}`, a filename pattern of SLURM. {_FOLDER_HINT}"]
    return []


def parse_submit_limit(rejection: str) -> str:
    """Return the reason code of the submit limit in sbatch's error output, or "" if it names none."""
    return next((code for code in SUBMIT_LIMITS if code in rejection), "")


def find_submit_limit(resources: LaunchConfig, cluster: str | None, num_jobs: int = 1) -> str:
    """Return the reason code of the submit limit that an array of `num_jobs` tasks would exceed right now, or "".

    Args:
        resources: The result of `complete_request`, because a site may reject a job that lacks a time or memory limit.
    """
    environ = build_sbatch_environment(os.environ, resources, cluster)
    arguments = [*build_arguments(resources), f"--array=0-{num_jobs - 1}"]
    return parse_submit_limit(scheduler.check_submission(arguments, environ))


def count_admitted(resources: LaunchConfig, cluster: str | None, num_jobs: int) -> int:
    """Find how many of `num_jobs` array tasks the submit limits admit right now, by bisection."""

    def is_rejected(count: int) -> bool:
        return bool(find_submit_limit(resources, cluster, count))

    if not is_rejected(num_jobs):
        return num_jobs
    if is_rejected(1):
        return 0
    smallest_rejected = 2 + bisect_left(range(2, num_jobs), True, key=is_rejected)
    return smallest_rejected - 1


def _check_resources(array_names: str, array: JobArray) -> Iterator[str]:
    """Yield the reasons why SLURM would reject one array or never start it."""
    resources = array.resources
    cluster = read_target_cluster(os.environ)
    environ = build_sbatch_environment(os.environ, resources, cluster)
    site = Site(resources, environ, cluster)
    nodes = site.nodes
    requested = complete_request(array, cluster)
    rejection = scheduler.check_submission(build_arguments(requested), environ)
    if code := parse_submit_limit(rejection):
        # Test again after squeue, because the user's last job may have ended in between.
        if (
            code in USER_SUBMIT_LIMITS
            and not scheduler.has_queued_jobs(cluster)
            and find_submit_limit(requested, cluster)
        ):
            hint = f"Choose another {LAUNCHER_PREFIX}account, qos or partition"
            yield f"sbatch accepts no job ({code}) although you have none in the queue, so the limit is 0. {hint}."
    elif rejection:
        # sbatch also reports a node error if the suitable nodes are only unavailable for now.
        is_node_error = any(message in rejection for message in TRANSIENT_ERRORS)
        fitting: set[str] = set()
        if is_node_error:
            fitting = {node["NodeName"] for node, partition in nodes if _fits_on_node(node, partition, requested)}
        if len(fitting) < (requested.nodes or 1):
            if is_node_error:
                hint = _explain_node_error(requested, len(fitting))
            elif requested.restarts and "requeu" in rejection.lower():
                hint = f"; set {LAUNCHER_PREFIX}restarts=0 to omit --requeue"
            else:
                hint = _explain_name_error(requested, rejection)
            yield f"sbatch would reject this job: {rejection}{hint}{_describe_defaults(resources, requested)}"
            return
        logger.info(f"{array_names}: no node can run this job right now; it will stay pending until one can")

    has_gpu_variable = any(f"SBATCH_{name}" in environ for name in (*GPU_VARIABLES, "GRES"))
    if resources.num_gpus is None and not has_gpu_variable and any(count_gpus(node) for node, _ in nodes):
        logger.info(
            f"{array_names}: no GPU was requested, but some nodes have GPUs. "
            f"Set {LAUNCHER_PREFIX}gpus_per_node=1, or 0 for a CPU job."
        )

    yield from _check_time_limit(site, requested)


def _explain_node_error(requested: LaunchConfig, num_fitting: int) -> str:
    """Return the hint to append to sbatch's error if too few nodes are large enough for the job."""
    if num_fitting:
        return f"; {requested.describe('nodes')}, but the job fits on only {format_count(num_fitting, 'node')}"
    settings = ", ".join(requested.describe(key) for key in get_tags("requests") if getattr(requested, key))
    hint = f"; no node has {settings}, so request less" if settings else ""
    if requested.tasks_per_node != 1:
        hint += f"; cpus_per_task counts for each of a node's {requested.tasks_per_node} tasks"
    return hint


def _explain_name_error(requested: LaunchConfig, rejection: str) -> str:
    """Return the hint to append to sbatch's error if a name, such as the partition's, may be wrong; otherwise ""."""
    if not re.search("invalid|account|partition|qos", rejection, re.IGNORECASE):
        return ""
    settings = ", ".join(requested.describe(key) for key in get_tags("is_site_name") if getattr(requested, key))
    return f"; change or remove {settings}" if settings else ""


def _check_time_limit(site: Site, requested: LaunchConfig) -> Iterator[str]:
    """Yield an error if the job's time limit is longer than the site allows, or too short to save a checkpoint."""
    if "SBATCH_TIMELIMIT" in site.environ:
        time = site.environ["SBATCH_TIMELIMIT"]
        limit = f"SBATCH_TIMELIMIT={time}"
    elif requested.time is not None:
        time = requested.time
        limit = requested.describe("time")
    else:
        return

    resources = site.resources
    partitions = site.partitions
    seconds = parse_time_limit(time)
    # Many clusters accept a job that exceeds its partition's time limit, and then never start it.
    is_too_long = bool(partitions) and all(parse_time_limit(row["MaxTime"]) < seconds for row in partitions)
    if is_too_long and not site.ignores_partition_time:
        allowed = ", ".join(f"{row['PartitionName']} allows {row['MaxTime']}" for row in partitions)
        yield (
            f"{limit}: exceeds the partition's time limit ({allowed}), so the job would never start. Set a shorter "
            "time, or a qos that allows it."
        )
    max_wall_seconds = max((site.find_max_wall_seconds(row) for row in partitions), default=seconds)
    if seconds > max_wall_seconds:
        yield (
            f"{limit}: exceeds the {max_wall_seconds / 60:.0f} minutes that your QOS or account allows (MaxWall), so "
            "the job would never start. Set a shorter time, or a qos that allows it."
        )
    if resources.signal_seconds is not None and seconds <= resources.signal_seconds:
        yield (
            f"{limit}: must exceed {resources.describe('signal_seconds')}, the time reserved for saving a checkpoint, "
            "or the job would be stopped as soon as it starts. Increase the time or reduce signal_delay_s."
        )


def _describe_defaults(resources: LaunchConfig, requested: LaunchConfig) -> str:
    """Describe the values that `complete_request` has added, and the settings that replace them."""
    aliases = get_tags("alias")
    fields = [field for field in DERIVED_FIELDS if getattr(requested, field) != getattr(resources, field)]
    if not fields:
        return ""
    values = ", ".join(map(requested.describe, fields))
    keys = ", ".join(aliases[field] for field in fields)
    return f" (with the default {values}; to choose your own, set {keys})"


def _fits_on_node(node: Mapping[str, str], partition: Mapping[str, str], requested: LaunchConfig) -> bool:
    """Check whether a node's configuration satisfies a job's request, ignoring the node's current state."""
    gpus = requested.gpus_per_node
    tasks = requested.tasks_per_node or 1
    if requested.cpus:
        cpus = requested.cpus * tasks
    elif requested.cpus_per_gpu and gpus:
        cpus = requested.cpus_per_gpu * gpus
    else:
        cpus = tasks
    if count_node_cores(node, partition) < cpus or count_gpus(node) < gpus:
        return False

    gpu_types = re.findall(r"([^:,]+):", ",".join(requested.gpu_specs.values()))
    if any(f"gpu:{gpu_type}:" not in node.get("Gres", "") for gpu_type in gpu_types):
        return False

    memory_mib = parse_memory(requested.mem or requested.mem_per_cpu or requested.mem_per_gpu or "0")
    if requested.mem_per_cpu:
        memory_mib *= cpus
    elif requested.mem_per_gpu:
        memory_mib *= gpus
    if count_node_memory(node) < memory_mib:
        return False

    if requested.constraint is None:
        return True
    # The constraint's operators are not evaluated: any of its features counts as a match.
    features = re.split(r"[][&|,()*]+", requested.constraint)
    node_features = node["AvailableFeatures"].split(",")
    return any(feature in node_features for feature in features)


def check_time_budget(resources: LaunchConfig, seconds: float) -> str | None:
    """Return an error if a run that takes `seconds` cannot finish within all permitted attempts; otherwise None."""
    if resources.time is None:
        return None
    field = "restarts"
    requeues = resources.restarts or 0
    if resources.max_num_timeout is not None and resources.max_num_timeout <= requeues:
        field = "max_num_timeout"
        requeues = resources.max_num_timeout

    seconds_per_attempt = parse_time_limit(resources.time) - (resources.signal_seconds or 0)
    if seconds <= (1 + requeues) * seconds_per_attempt:
        return None
    return (
        f"a run takes about {seconds / 3600:.3g} hours, more than {resources.describe('time')} "
        f"with {resources.describe(field)} allows. Increase either setting."
    )
