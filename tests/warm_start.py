"""A fork server that runs commands in separate processes without importing torch each time.

The server imports what a run needs and forks one child per command. The child's arguments, environment, working
directory, output, signals and exit code behave as in a fresh process. Other tests cover interpreter startup with real
subprocesses.
"""

import json
import os
import pickle
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from llama_c4.runtime.child_process import run_in_child_process
from tests import warm_python

ROOT = Path(__file__).resolve().parents[1]
POLL_SECONDS = 0.01
GC_THRESHOLD = 50_000
"""Allocations between garbage collections. At Python's default, the collector takes a quarter of the import time."""

PARENT = """
import atexit, contextlib, gc, glob, json, os, pickle, signal, sys, threading, time
gc.set_threshold(int(sys.argv[1]))
from types import SimpleNamespace
import torch._dynamo, torch._inductor.config
import llama_c4.storage.checkpoint.huggingface, llama_c4.storage.checkpoint.rebuild_weights
import llama_c4.data.preparation.prepare, llama_c4.data.fixed_set_files
import llama_c4.run.preparation, llama_c4.api, llama_c4.launch.sweeps.in_process, llama_c4.run.train
import llama_c4.launch.local, llama_c4.launch.entry, llama_c4.launch.sweeps.sweep, llama_c4.launch.sweeps.ranking
import llama_c4.launch.campaign.jobs, llama_c4.data.sources.markov, llama_c4.run.wandb_agent
import llama_c4.launch.training, llama_c4.launch.sweeps.cluster_sweep, llama_c4.launch.campaign.commands
import llama_c4.launch.search.sweeper, llama_c4.run.checks.optimizer, llama_c4.tuning.command
import scipy.sparse.csgraph, scipy.special, submitit
from llama_c4.storage.checkpoint.store import AsyncWriter
from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.run.compose import compose_config
from llama_c4.run.data_parallel import spawn
from llama_c4.run.hydra.description import build_full_config, describe_job
from llama_c4.runtime.code_version import compute_source_sha256, hash_package
from llama_c4.runtime.environment_record import _describe_software
from llama_c4.runtime.stop_signals import StopRequest
from tests.shared_merges import share_merges
from tests.shortcuts import take_shortcuts
from tests.warm_start import estimate_in_process

take_shortcuts()
share_merges(sys.argv[2])
# Build the validators and parsers, and merge the config files that nearly all tests use.
overrides = ["model=tiny", "data=markov", "runtime=cpu", "optim.lr=1e-3", "run.output_dir=/runs/a_1", "run.name=a"]
build_full_config(describe_job(compose_config(overrides), overrides))
# Read the package once. Each command still checks whether a file has changed since.
compute_source_sha256()
hash_package()
hash_package.cache_clear()
llama_c4.launch.sweeps.in_process.run_in_child_process = estimate_in_process
if torch.version.cuda is None:  # reading cuDNN's version may initialize CUDA, after which a process cannot fork
    _describe_software()
    # Commands that report or search import these on demand, which takes seconds. Those on GPUs only train.
    import scipy.optimize, scipy.stats
    with contextlib.suppress(ImportError):
        import llama_c4.results.report.plotting.render, matplotlib.backends.backend_pdf, matplotlib.backends.backend_svg
    with contextlib.suppress(ImportError):
        import optuna

gc.freeze()

def pause_at(pattern, marker):
    is_requested, start_write = StopRequest.requested.fget, AsyncWriter.start

    def write_and_wait(writer, *args):
        # Otherwise training could pass the checkpoint that the test waits for before its file exists.
        has_started = start_write(writer, *args)
        writer.wait()
        return has_started

    has_paused = False

    def requested(stop):
        nonlocal has_paused
        if glob.glob(pattern) and not has_paused:
            has_paused = True
            open(marker, "w").close()
            while not is_requested(stop) and os.path.exists(marker):
                time.sleep(0.001)
        return is_requested(stop)

    StopRequest.requested, AsyncWriter.start = property(requested), write_and_wait

def call_function(call_file, result_file):
    from llama_c4.runtime.distributed.ranks import init_distributed

    with open(call_file, "rb") as file:
        function, args = pickle.load(file)
    ranks = init_distributed()
    with open(result_file, "wb") as file:
        pickle.dump(function(ranks, *args), file)
    ranks.any(False)  # keep the connections open until every rank has finished
    ranks.close()
    return 0

def run_command(request):
    if request["pauses_at"]:
        pause_at(request["pauses_at"], request["paused"])
    os.environ.clear()
    os.environ.update(request["environment"])
    if python := os.environ.get("WARM_PYTHON"):  # see the fixture `warm_ranks`
        spawn.sys = SimpleNamespace(executable=python, path=sys.path)
    if python := os.environ.get("WARM_JOBS_PYTHON"):  # see the fixture `warm_jobs`
        llama_c4.launch.local.sys = SimpleNamespace(executable=python)
    os.chdir(request["folder"])
    for number, name in enumerate(("/dev/null", request["stdout"], request["stderr"])):
        os.dup2(os.open(name, os.O_RDWR), number)
    sys.argv = request["argv"]
    program, *args = sys.argv
    if program == "function":
        function, args = pickle.loads(bytes.fromhex(*args))
        return function(*args)
    if program == "call":
        return call_function(*args)
    return train_main(args) if program == "train.py" else main(args)

signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reap the supervisor of each command automatically
for line in sys.stdin:
    if os.fork():
        continue
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    request = json.loads(line)
    if pid := os.fork():
        os.write(1, b"%d\\n" % pid)
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        with open(request["status"] + ".partial", "w") as file:
            file.write(str(code))
        os.rename(request["status"] + ".partial", request["status"])
        os._exit(0)
    code = run_command(request)
    # Shut down like the interpreter, but skip object finalization, which takes longer than most commands.
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)
"""


def estimate_in_process(function: Callable[[Any], Any], config: Any) -> Any:
    """Replace the child process that estimates a pack's memory on a CPU, which would spend seconds importing torch."""
    if function.__name__ == "estimate_memory_fraction" and config.runtime.device == "cpu":
        return function(config)
    return run_in_child_process(function, config)


class WarmStart:
    """The fork server. Use it as a context manager.

    Args:
        variables: Environment variables for its imports.
        merges: A folder of merged configs to share with other processes; see `tests.shared_merges`.
    """

    def __init__(self, variables: Mapping[str, str] | None = None, merges: Path | None = None) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="llama_c4-warm-")
        self._started: list[Started] = []
        self._reserved_ports: list[socket.socket] = []
        self._process = subprocess.Popen(
            [sys.executable, "-c", PARENT, str(GC_THRESHOLD), merges or self._folder.name],
            env={**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT), **(variables or {})},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def __enter__(self) -> WarmStart:
        return self

    def __exit__(self, *_: object) -> None:
        for command in self._started:
            command.send_signal(signal.SIGKILL)  # left running by a failed test
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()
        for reservation in self._reserved_ports:
            reservation.close()
        self._folder.cleanup()

    def start(
        self, args: Sequence[str], *, cwd: Path, environment: Mapping[str, str], pauses_at: Path | None = None
    ) -> Started:
        """Start `train.py ARG…` or `llama-c4 ARG…`.

        `pauses_at` is a path or glob pattern. Once it matches, the command pauses at its next check for a stop request,
        until it receives a signal or is resumed. A test can thus interrupt even the fastest command, always at the same
        point: its checkpoints are written synchronously.
        """
        assert self._process.stdin is not None and self._process.stdout is not None
        folder = Path(self._folder.name) / str(len(self._started))
        folder.mkdir()
        for name in ("stdout", "stderr"):
            (folder / name).touch()
        files = {name: str(folder / name) for name in ("stdout", "stderr", "status", "paused")}
        request = {"argv": list(args), "folder": str(cwd), "environment": dict(environment), **files}
        request["pauses_at"] = "" if pauses_at is None else str(pauses_at)
        self._process.stdin.write(json.dumps(request) + "\n")
        self._process.stdin.flush()
        self._started.append(Started(int(self._process.stdout.readline()), folder, args))
        return self._started[-1]

    def start_function(
        self, function: Callable[..., int], *args: Any, environment: Mapping[str, str], cwd: Path = ROOT
    ) -> Started:
        """Start a module-level function that returns an exit code."""
        return self.start(["function", pickle.dumps((function, args)).hex()], cwd=cwd, environment=environment)

    def build_python(self) -> Path:
        """Create an executable that replaces the interpreter in jobs; see `tests.warm_python`."""
        folder = Path(tempfile.mkdtemp(dir=self._folder.name))
        python, address = folder / "python", folder / "socket"
        paths = {"python": sys.executable, "file": warm_python.__file__, "address": address}
        python.write_text(warm_python.SCRIPT.format(**{name: shlex.quote(str(path)) for name, path in paths.items()}))
        python.chmod(0o755)
        server = self.start_function(warm_python.serve, str(address), environment=os.environ)
        while not address.exists():
            assert server.poll() is None, server.output()
            time.sleep(POLL_SECONDS)
        return python

    def build_rank_variables(self, size: int) -> list[dict[str, str]]:
        """Build torchrun's variables for each rank, with a port that no other test can get."""
        # A bound socket that does not listen keeps the port from being assigned, but lets rank 0 listen on it.
        reservation = socket.socket()
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        self._reserved_ports.append(reservation)
        common = {"WORLD_SIZE": str(size), "LOCAL_WORLD_SIZE": str(size), "MASTER_ADDR": "127.0.0.1"}
        common["MASTER_PORT"] = str(reservation.getsockname()[1])
        return [{"RANK": str(rank), "LOCAL_RANK": str(rank), **common} for rank in range(size)]

    def start_ranks(
        self,
        args: Sequence[str],
        size: int,
        *,
        environment: Mapping[str, str],
        cwd: Path = ROOT,
        pauses_at: Path | None = None,
    ) -> list[Started]:
        """Start a command on `size` ranks, as torchrun would. Only rank 0 pauses."""
        return [
            self.start(args, cwd=cwd, environment={**environment, **variables}, pauses_at=None if rank else pauses_at)
            for rank, variables in enumerate(self.build_rank_variables(size))
        ]

    def call_on_ranks(self, size: int, function: Callable[..., Any], *args: Any) -> list[Any]:
        """Call a module-level `function(ranks, *args)` in a new process group, and return each rank's result."""
        folder = Path(tempfile.mkdtemp(dir=self._folder.name))
        (folder / "call").write_bytes(pickle.dumps((function, args)))
        processes = [
            self.start(
                ["call", str(folder / "call"), str(folder / str(rank))],
                cwd=ROOT,
                environment={**os.environ, "OMP_NUM_THREADS": "1", **variables},
            )
            for rank, variables in enumerate(self.build_rank_variables(size))
        ]
        while None in (codes := [process.poll() for process in processes]) and not any(codes):
            time.sleep(POLL_SECONDS)
        for process in processes:
            process.send_signal(signal.SIGKILL)  # waiting for a rank that failed
        assert codes == [0] * size, "\n".join(f"rank {rank}: {p.output()[1]}" for rank, p in enumerate(processes))
        return [pickle.loads((folder / str(rank)).read_bytes()) for rank in range(size)]


class Started:
    """A running or finished command, with an interface like `subprocess.Popen`."""

    def __init__(self, pid: int, folder: Path, args: Sequence[str]) -> None:
        self.pid, self.args, self._folder = pid, args, folder
        self.returncode: int | None = None

    def poll(self) -> int | None:
        status = self._folder / "status"
        if self.returncode is None and status.exists():
            self.returncode = int(status.read_text())
        return self.returncode

    def wait(self) -> int:
        """Return the exit code, or the negated signal number. Only the test's timeout limits the wait."""
        while (code := self.poll()) is None:
            time.sleep(POLL_SECONDS)
        return code

    def wait_until_paused(self) -> None:
        """Wait until the command pauses. Fails if it exits first."""
        while not (self._folder / "paused").exists():
            assert self.poll() is None, self.output()
            time.sleep(POLL_SECONDS)

    def resume(self) -> None:
        """End the pause."""
        (self._folder / "paused").unlink()

    def output(self) -> tuple[str, str]:
        """Return stdout and stderr so far."""
        return (self._folder / "stdout").read_text(), (self._folder / "stderr").read_text()

    def send_signal(self, signum: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):  # it has just exited
                os.kill(self.pid, signum)

    def completed(self) -> subprocess.CompletedProcess[str]:
        """Wait for the command to exit, and return its exit code and output."""
        code = self.wait()
        return subprocess.CompletedProcess(self.args, code, *self.output())
