"""A real two-node SLURM cluster on loopback: munged, mariadbd, slurmdbd, slurmctld and two slurmd, in one folder.

It needs root, no systemd, and the `PACKAGES` of Debian 12 or 13, which allow several nodes on one machine. Each node
advertises twelve cores and two GPUs. Only processes that were started here are killed, by pid.

| partition | its jobs, when preempted by `main` |
|---|---|
| `main` | are never preempted |
| `low` | get their stop signal and a minute of grace, and are requeued |
| `lowhard` | are killed immediately and requeued |
| `cancel` | get their stop signal and a minute of grace, and are cancelled |
| `cancelhard` | are cancelled immediately |
| `whole` | are never preempted, and get whole nodes |

With accounting, two more partitions have common site rules. `strict` rejects a job that does not request a GPU, a time
limit and memory. `gpuonly` accepts a job without a GPU, but never starts it.

    python -m tests.launch.slurm.cluster up|down        start or stop this checkout's cluster for manual use; `up`
                                                        prints the variable that clients need
"""

import contextlib
import hashlib
import os
import secrets
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.launch.slurm.configuration import (
    ACCOUNTS,
    ANOTHER,
    ANOTHER_CONTROLLER,
    CLUSTER,
    CPUS,
    DATABASE,
    FREEZER,
    GPU_QOS,
    LAST,
    PORTS,
    node_names,
    write_files,
)
from tests.launch.slurm.processes import Daemons, kill_jobs, poll

PACKAGES = (
    "slurmctld",
    "slurmd",
    "slurm-client",
    "slurm-wlm-basic-plugins",
    "munge",
    "slurmdbd",
    "mariadb-server",
)
PROGRAMS = (
    *("munged", "mariadbd", "mariadb", "mariadb-install-db", "slurmdbd", "sacctmgr"),
    *("slurmctld", "slurmd", "sbatch"),
)
DAEMONS = ("slurmctld", ANOTHER, "slurmdbd", "mariadbd", "munged")


class CannotStart(Exception):
    """SLURM cannot be started on this machine."""


class TestCluster:
    """The daemons of one cluster. Its folder holds Unix sockets, so the path must be short.

    Attributes:
        nodes: The node names.
        environment: The environment variables that clients need.
    """

    __test__ = False

    def __init__(self, folder: Path, *, port: int, accounts: bool = True) -> None:
        """Describe a cluster without starting it.

        Args:
            folder: The folder to create.
            port: The controller's port, one of `PORTS`.
            accounts: Enable accounting. Without it, sacct lists no jobs.
        """
        self.nodes = node_names(port)
        self.environment = {"SLURM_CONF": str(folder / "etc" / "slurm.conf")}
        self._folder, self._port, self._has_accounts = folder, port, accounts
        self._daemons = Daemons(folder, self.environment)

    def start(self) -> None:
        """Start all daemons that are not running yet.

        Raises:
            CannotStart: A program is missing, or a daemon does not come up.
        """
        os.environ["PATH"] += ":/usr/sbin:/sbin"
        missing = [name for name in PROGRAMS if shutil.which(name) is None]
        if missing or os.geteuid() != 0:
            needs = f"apt-get install {' '.join(PACKAGES)}" if missing else "root"
            raise CannotStart(f"no SLURM to start here ({', '.join(missing) or 'not root'}); it needs {needs}")
        write_files(self._folder, self._port, accounts=self._has_accounts)
        self._start_munge()
        if self._has_accounts:
            self._start_accounts()
        self._daemons.spawn("slurmctld", "slurmctld", "-D")
        self._wait("slurmctld", self._port, "scontrol", "show", "config")
        if self._has_accounts:  # only now, because the controller registers GPUs as a trackable resource
            self.run("sacctmgr", "-i", "-Q", "modify", "qos", GPU_QOS, "set", "MinTRESPerJob=gres/gpu=1")
        self._start_nodes(*self.nodes)

    def start_another(self) -> None:
        """Start a second cluster of the site, whose nodes are down so that its jobs stay pending."""
        self.run("sacctmgr", "-i", "-Q", "add", "cluster", ANOTHER)
        self._daemons.spawn(ANOTHER, "slurmctld", "-D", "-f", str(self._folder / "etc" / f"{ANOTHER}.conf"))
        client = ("scontrol", f"--clusters={ANOTHER}", "show", "config")
        self._wait(ANOTHER, self._port + ANOTHER_CONTROLLER, *client)

    def stop(self) -> None:
        """Kill the daemons and all jobs, and remove the folder."""
        jobs = self._jobs() if self._daemons.is_alive("slurmctld") else []
        for name in (*self.nodes, *DAEMONS):
            self._daemons.kill(name)
        kill_jobs(jobs)
        poll(10, lambda: all(_has_no_groups(node) for node in self.nodes))
        shutil.rmtree(self._folder, ignore_errors=True)

    def run(self, *command: str, seconds: float = 60) -> subprocess.CompletedProcess[str]:
        """Run a client command. A timeout counts as a failure."""
        environment = {**os.environ, **self.environment}
        try:
            return subprocess.run(command, capture_output=True, text=True, timeout=seconds, env=environment)
        except subprocess.TimeoutExpired:
            return subprocess.CompletedProcess(command, 124, "", "no answer")

    # --- simulated cluster events -------------------------------------------------------------------------------------

    def change(self, *args: str) -> None:
        """Run scontrol and assert that it succeeds."""
        process = self.run("scontrol", *args)
        assert process.returncode == 0, process.stderr

    def preempt(self) -> None:
        """Preempt all jobs with a short job in `main` that needs every node, and wait for it."""
        whole = ("--partition=main", f"--nodes={len(self.nodes)}", "--ntasks-per-node=1", f"--cpus-per-task={CPUS}")
        process = self.run("srun", *whole, "true", seconds=240)
        assert process.returncode == 0, process.stderr

    def lose(self, *nodes: str) -> None:
        """Kill nodes without warning, as in a power failure, and then restart them."""
        names, jobs = ",".join(nodes), self._jobs(*nodes)
        for node in nodes:
            self._daemons.kill(node)
        kill_jobs(jobs)
        self.change("update", f"nodename={names}", "state=down", "reason=test")
        self._start_nodes(*nodes)

    @contextlib.contextmanager
    def drained(self, *nodes: str) -> Iterator[None]:
        """Drain nodes (default: all), so that they finish their jobs and accept no new ones."""
        names = f"nodename={','.join(nodes or self.nodes)}"
        self.change("update", names, "state=drain", "reason=test")
        try:
            yield
        finally:
            self.change("update", names, "state=resume")

    @contextlib.contextmanager
    def maintained(self) -> Iterator[None]:
        """Reserve all nodes for a maintenance that has already begun."""
        when = ("starttime=now", "duration=60", "user=root", "flags=maint,ignore_jobs", "nodes=ALL")
        self.change("create", "reservation=maintenance", *when)
        try:
            yield
        finally:
            self.change("delete", "reservation=maintenance")

    @contextlib.contextmanager
    def limited(self, num_jobs: int, limit: str = "MaxSubmitJobsPerUser", owner: str = "qos normal") -> Iterator[None]:
        """Set a submit limit of a QOS or association, and wait until the controller enforces it."""

        def modify(value: int) -> None:
            process = self.run("sacctmgr", "--immediate", "modify", *owner.split(), "set", f"{limit}={value}")
            assert process.returncode == 0, process.stderr
            test = ("sbatch", "--test-only", "--partition=main", f"--array=0-{num_jobs}", "--wrap=true")
            assert poll(60, lambda: (self.run(*test).returncode == 0) == (value < 0))

        modify(num_jobs)
        try:
            yield
        finally:
            modify(-1)

    # --- helpers ------------------------------------------------------------------------------------------------------

    def _jobs(self, *nodes: str) -> list[str]:
        """List the ids of all queued jobs, or of the jobs on the given nodes."""
        where = [f"--nodelist={','.join(nodes)}"] if nodes else []
        return self.run("squeue", "--noheader", "--format=%A", *where).stdout.split()

    def _start_munge(self) -> None:
        key, munge_socket = self._folder / "munge" / "key", self._folder / "run" / "munge.sock"
        if not key.exists():
            key.touch(mode=0o600)
            key.write_bytes(secrets.token_bytes(1024))
            key.chmod(0o400)
        state_files = [f"--pid-file={self._folder}/run/munged.own-pid", f"--seed-file={self._folder}/munge/seed"]
        files = [f"--key-file={key}", f"--socket={munge_socket}", f"--log-file={self._folder}/log/munged.log"]
        self._daemons.spawn("munged", "munged", "--foreground", "--num-threads=2", *files, *state_files)
        self._wait("munged", None, "munge", "-n", "-S", str(munge_socket))

    def _start_accounts(self) -> None:
        defaults, port = f"--defaults-file={self._folder}/etc/my.cnf", self._port + DATABASE
        if not (self._folder / "mysql" / "mysql").exists():
            options = ("--user=root", "--auth-root-authentication-method=normal", "--skip-test-db")
            process = self.run("mariadb-install-db", defaults, *options, seconds=300)
            if process.returncode:
                raise CannotStart(f"mariadb-install-db failed: {process.stdout}{process.stderr}")
        self._daemons.spawn("mariadbd", "mariadbd", defaults)
        client = ("mariadb", "--no-defaults", "-h127.0.0.1", f"-P{port}", "-uslurm", "-pslurm")
        self._wait("mariadbd", port, *client, "-e", "use slurm_acct_db")
        self._daemons.spawn("slurmdbd", "slurmdbd", "-D")
        self._wait("slurmdbd", self._port + ACCOUNTS, "sacctmgr", "-n", "-i", "show", "cluster")
        if CLUSTER not in self.run("sacctmgr", "-n", "-P", "show", "cluster", "format=cluster").stdout.split():
            self.run("sacctmgr", "-i", "-Q", "add", "cluster", CLUSTER)
            self.run("sacctmgr", "-i", "-Q", "add", "qos", GPU_QOS)

    def _start_nodes(self, *nodes: str) -> None:
        for node in nodes:
            self._daemons.spawn(node, "slurmd", "-D", "-N", node)
        for node in nodes:
            self._wait_until(node, lambda node=node: self._is_up(node))

    def _is_up(self, node: str) -> bool:
        state = self.run("sinfo", "-h", "-N", "-n", node, "-o", "%t").stdout.strip().split("\n")[0]
        if state.startswith(("down", "drain", "drng")):
            self.run("scontrol", "update", f"nodename={node}", "state=resume")
        return state.startswith(("idle", "mix", "alloc", "comp"))

    def _wait(self, name: str, port: int | None, *client: str) -> None:
        """Wait until a daemon's client succeeds. Check the port first, as many clients retry for long."""
        self._wait_until(name, lambda: (port is None or _is_taken(port)) and self.run(*client).returncode == 0)

    def _wait_until(self, name: str, is_up: Callable[[], bool]) -> None:
        """Wait until a daemon is up, and fail early if it exits."""
        is_alive = self._daemons.is_alive
        if not (poll(300, lambda: not is_alive(name) or is_up()) and is_alive(name)):
            raise CannotStart(f"{name} did not come up; the end of its log:\n{self._daemons.read_log_tail(name)}")


@contextlib.contextmanager
def free_ports() -> Iterator[int]:
    """Bind a socket to reserve the first of `PORTS` that no other test session or leftover daemon uses."""
    for port in PORTS:
        if any(_is_taken(port + offset) for offset in range(LAST + 1)):
            continue
        with socket.socket() as claim:
            try:
                claim.bind(("127.0.0.1", port + 50))
            except OSError:
                continue
            yield port
            return
    raise CannotStart("every range of ports is taken")


def _has_no_groups(node: str) -> bool:
    """Remove the empty cgroups of a node's jobs, and return True if none is left."""
    groups = FREEZER / f"slurm_{node}"
    for path in sorted([groups, *groups.rglob("*/")], key=lambda p: -len(p.parts)):
        with contextlib.suppress(OSError):
            path.rmdir()
    return not groups.exists()


def _is_taken(port: int) -> bool:
    with socket.socket() as caller:
        return caller.connect_ex(("127.0.0.1", port)) == 0


def main() -> None:
    """Start or stop a cluster for manual use."""
    checkout = Path(__file__).resolve().parents[3]
    folder = Path(f"/tmp/llama_c4-slurm-{hashlib.sha256(str(checkout).encode()).hexdigest()[:8]}")
    port_file = folder / "port"
    with contextlib.nullcontext(int(port_file.read_text())) if port_file.exists() else free_ports() as port:
        cluster = TestCluster(folder, port=port)
        if sys.argv[1:] == ["up"]:
            cluster.start()
            port_file.write_text(str(port))
            print(f"export SLURM_CONF={cluster.environment['SLURM_CONF']}")
        else:
            cluster.stop()


if __name__ == "__main__":
    main()
