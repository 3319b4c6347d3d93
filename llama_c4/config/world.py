"""The one source of a process's rank and its run's world size. Does not import torch.

The first of these that applies decides:

1. A torch.distributed process group that the caller has initialized.
2. RANK and WORLD_SIZE (torch's env:// contract), as torchrun sets them.
3. The variables of Open MPI's or MPICH's mpirun.
4. A SLURM job step with several tasks. A batch script and an interactive shell are not such steps.

Otherwise the process is alone, and starts `runtime.processes` ranks itself.
"""

import os
import re
import subprocess
import sys
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple

from llama_c4.config.errors import ConfigError
lazy from llama_c4.config.schema import RuntimeConfig

OWNER_VARIABLE = "LLAMA_C4_RANK_OWNER"
"""Names the process that has taken the environment's rank, so that its children do not take it too."""
AGENT_STORE_VARIABLE = "TORCHELASTIC_USE_AGENT_STORE"
LOOPBACK = "127.0.0.1"
_STEP_PORTS = range(20000, 29000)
"""The ports for SLURM steps: below torch's default ports and Linux's ephemeral range."""
_FIRST_SPECIAL_STEP = 0xFFFFFFF0
"""SLURM numbers its batch, extern and interactive steps from here on."""

_assumed_size: ContextVar[int | None] = ContextVar("assumed_size", default=None)


class RankInfo(NamedTuple):
    """A process's rank and the world size, globally and on its machine. Defaults to one process.

    The local values are None if the launcher does not provide them.
    """

    rank: int = 0
    size: int = 1
    local_rank: int | None = 0
    local_size: int | None = 1


class _Variables(NamedTuple):
    """The names of a launcher's variables for the fields of `RankInfo`."""

    rank: str
    size: str
    local_rank: str
    local_size: str = ""


_TORCH = _Variables("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
_OPEN_MPI = _Variables(*(f"OMPI_COMM_WORLD_{name}" for name in ("RANK", "SIZE", "LOCAL_RANK", "LOCAL_SIZE")))
_MPICH = _Variables("PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS")
_SLURM = _Variables("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID")


def world_size(runtime: RuntimeConfig) -> int:
    """Return a run's number of ranks: the launcher's if it has started several, and else `runtime.processes`."""
    launched_size = _assumed_size.get() or read_rank_info().size
    return launched_size if launched_size > 1 else runtime.processes


def describe_world(runtime: RuntimeConfig) -> str:
    """Format the source of the world size for an error message, such as `runtime.processes=4` or `WORLD_SIZE=4`."""
    size = world_size(runtime)
    if size == runtime.processes:
        return f"runtime.processes={size}"
    variables = None if _assumed_size.get() else _select_variables()
    if variables is None:
        return f"world size {size}"
    if variables is _TORCH:
        return f"WORLD_SIZE={size}"
    if variables is _SLURM:
        return f"srun --ntasks={size}"
    return f"mpirun -n {size}"


@contextmanager
def assume_world_size(size: int) -> Iterator[None]:
    """Validate configs as if a launcher had started `size` ranks, e.g. for a job that runs later or a stored run."""
    with _assumed_size.set(size):
        yield


def check_processes(runtime: RuntimeConfig) -> Iterator[str]:
    """Yield an error message if `runtime.processes` contradicts the launcher."""
    size = world_size(runtime)
    if runtime.processes in (1, size):
        return
    if not _assumed_size.get() and runtime.processes == read_rank_info().local_size:
        return
    yield (
        f"runtime.processes={runtime.processes}: the launcher already starts the ranks ({describe_world(runtime)}). "
        "Set runtime.processes=1."
    )


def read_rank_info() -> RankInfo:
    """Read this process's rank. Raises ConfigError if the launcher's variables are invalid or contradictory."""
    owner, _, claim = os.environ.get(OWNER_VARIABLE, "").partition(" ")
    if owner and owner != str(os.getpid()) and claim == _describe_claim():
        return RankInfo()  # a child of a rank, which has only inherited the variables

    variables = _select_variables()
    info = RankInfo() if variables is None else _parse(variables)
    dist = sys.modules.get("torch.distributed")
    if dist is not None and hasattr(dist, "is_initialized") and dist.is_initialized():
        rank, size = dist.get_rank(), dist.get_world_size()
        if size > 1 and (rank, size) != (info.rank, info.size):
            return RankInfo(rank, size, None, None)
    return info


def build_owner_variables() -> dict[str, str]:
    """Build the variables with which this process claims the environment's rank."""
    return {OWNER_VARIABLE: f"{os.getpid()} {_describe_claim()}"}


def _describe_claim() -> str:
    names = (_TORCH.rank, "MASTER_PORT", _OPEN_MPI.rank, _MPICH.rank, _SLURM.rank, "SLURM_JOB_ID", "SLURM_STEP_ID")
    return ",".join(os.environ.get(name, "") for name in names)


def _select_variables() -> _Variables | None:
    env = os.environ
    if _TORCH.rank in env and _TORCH.size in env:
        return _TORCH
    # srun sets PMI_RANK too, but not MPICH's local rank.
    for variables in (_OPEN_MPI, _MPICH):
        if variables.rank in env and variables.size in env and variables.local_rank in env:
            return variables
    return _SLURM if _is_multi_task_step() else None


def _is_multi_task_step() -> bool:
    step = os.environ.get("SLURM_STEP_ID", "")
    num_tasks = os.environ.get(_SLURM.size, "1")
    is_ordinary_step = step.isdecimal() and int(step) < _FIRST_SPECIAL_STEP
    if not is_ordinary_step or num_tasks == "1" or _SLURM.rank not in os.environ:
        return False
    # `srun --ntasks=4 --pty bash` gives a terminal to one task. A command typed there has no peers.
    if "SLURM_PTY_PORT" in os.environ and os.environ.get("SLURM_TASK_PID") != str(os.getpid()):
        with suppress(OSError), Path("/dev/tty").open():
            return False
    return True


def _parse(variables: _Variables) -> RankInfo:
    """Read this process's rank from one launcher's environment variables, of which the local two are optional."""
    env = os.environ
    values = [env.get(name) for name in variables]
    are_integers = all(value.isdecimal() for value in values if value is not None)
    if are_integers:
        rank, size, local_rank, local_size = (None if value is None else int(value) for value in values)
        assert rank is not None and size is not None
        ranks_on_node = size if local_size is None else local_size
        is_local_rank_valid = (local_rank or 0) < ranks_on_node <= size
        if rank < size and is_local_rank_valid:
            _check_agreement(variables, rank, size)
            return RankInfo(rank, size, local_rank, local_size) if size > 1 else RankInfo()

    assignments = " ".join(f"{name}={env[name]}" for name in variables if name in env)
    raise ConfigError(
        f"{assignments} in the environment: expected integers with {variables.rank} < {variables.size}, and likewise "
        "for the local rank. Unset them, or let torchrun or srun set them."
    )


def _check_agreement(variables: _Variables, rank: int, size: int) -> None:
    """Reject variables that a job script has exported with the same value for all tasks, or for other tasks."""
    env = os.environ
    if variables is not _TORCH:
        if env.get(_TORCH.size, str(size)) != str(size):
            raise ConfigError(f"WORLD_SIZE={env[_TORCH.size]} contradicts {variables.size}={size}. Unset WORLD_SIZE.")
        return
    is_one_rank_per_task = "TORCHELASTIC_RUN_ID" not in env and _is_multi_task_step() and env[_SLURM.size] == str(size)
    if is_one_rank_per_task and env[_SLURM.rank] != str(rank):
        raise ConfigError(f"RANK={rank} contradicts SLURM_PROCID={env[_SLURM.rank]}. Unset RANK; srun provides it.")


def uses_agent_store() -> bool:
    """Check whether torchrun's agent, and not rank 0, hosts the key-value store at the master address."""
    return os.environ.get(AGENT_STORE_VARIABLE) == "True"


def has_own_threads() -> bool:
    """Check whether OMP_NUM_THREADS is meant for this rank only, as in a task of srun."""
    return _select_variables() is _SLURM and "OMP_NUM_THREADS" in os.environ


def read_master_address() -> tuple[str, int]:
    """Return the host and port at which the ranks meet: MASTER_ADDR and MASTER_PORT, or those of the SLURM step.

    Raises:
        ConfigError: The launcher provides no address.
    """
    env = os.environ
    variables = _select_variables()
    host = env.get("MASTER_ADDR")
    port = env.get("MASTER_PORT")
    if variables in (_TORCH, _SLURM) and _is_multi_task_step():
        host = host or _find_step_host()
        # The launcher's port differs when a requeued job repeats a step.
        step = [env.get(name) for name in ("SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_STEP_LAUNCHER_PORT")]
        step_hash = zlib.crc32(repr(step).encode())
        port = port or str(_STEP_PORTS[step_hash % len(_STEP_PORTS)])

    if not (host and port):
        size = read_rank_info().size
        address = "MASTER_ADDR=$(hostname) MASTER_PORT=29500"
        if variables is _OPEN_MPI:
            hint = f"Use `{address} mpirun -x MASTER_ADDR -x MASTER_PORT -n {size} llama-c4 train …`"
        elif variables is _MPICH:
            hint = f"Use `{address} mpirun -n {size} llama-c4 train …`"
        else:
            hint = f"Set both, or use `torchrun --nproc-per-node={size} -m llama_c4 train …`"
        raise ConfigError(f"this process is one of {size} ranks, but MASTER_ADDR or MASTER_PORT is not set. {hint}.")
    if not (port.isdecimal() and 0 < int(port) < 2**16):
        raise ConfigError(f"MASTER_PORT={port} in the environment: expected a port from 1 to 65535.")
    return host, int(port)


def _find_step_host() -> str | None:
    """Return the address of the step's first node, which runs task 0."""
    if os.environ.get("SLURM_STEP_NUM_NODES") == "1":
        return LOOPBACK
    # Take the first number of each range: `gpu[03-05,07],big1` begins with gpu03.
    node = re.sub(r"\[(\d+)[^]]*]", r"\1", os.environ.get("SLURM_STEP_NODELIST", "")).partition(",")[0]
    if not node:
        return None
    # A node's name need not be a host name. In a container without scontrol, it is the best guess.
    with suppress(OSError, subprocess.TimeoutExpired):
        description = subprocess.run(["scontrol", "show", "node", node], capture_output=True, text=True, timeout=30)
        if match := re.search(r"\bNodeAddr=(\S+)", description.stdout):
            return match[1]
    return node
