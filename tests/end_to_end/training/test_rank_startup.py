"""Ranks share the preparation of a token cache, connect between hosts, and report their world size."""

import ctypes
import os
import secrets
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import llama_c4
from llama_c4.data.preparation.partial_cache import claim_working_folder
from llama_c4.runtime.distributed.ranks import init_distributed
from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.warm_start import Started, WarmStart

pytestmark = pytest.mark.slow

CLONE_NEWNET = 0x40000000


def assert_success(processes: list[Started]) -> None:
    for process in processes:
        process.wait()
    assert [process.returncode for process in processes] == [0] * len(processes), [p.output() for p in processes]


def test_rank_waits_for_the_process_that_prepares_the_cache(warm: WarmStart, tmp_path: Path) -> None:
    cache = tmp_path / "cache"
    overrides = ["model=tiny", "data=markov", f"data.cache_dir={cache}", "data.train_tokens=4096"]
    overrides += ["data.validation_tokens=1024"]
    with claim_working_folder(cache):
        environment = quiet_environment() | warm.build_rank_variables(2)[1]
        rank = warm.start(["llama-c4", "prepare", *overrides], cwd=ROOT, environment=environment)
        while rank.poll() is None and "is waiting" not in "".join(rank.output()):
            time.sleep(0.01)
        with pytest.raises(llama_c4.UserError, match="is being prepared"):  # a single process does not wait
            llama_c4.prepare(llama_c4.compose(*overrides))
    assert_success([rank])
    assert [path.name for path in tmp_path.iterdir()] == ["cache"]


def test_summary_shows_the_world_size(micro: list[str], warm: WarmStart) -> None:
    short = ["training.total_tokens=384", "training.epoch_tokens=384", "evaluation.samples=0"]
    processes = warm.start_ranks(["train.py", *micro, *short], 2, environment=quiet_environment())
    assert_success(processes)
    assert "on each of 2 ranks (1 host)" in "".join(processes[0].output())


@pytest.fixture
def two_hosts() -> Iterator[list[str]]:
    """Create two network namespaces that a veth pair joins. The host name resolves to neither address."""
    names = [f"llama_c4-{secrets.token_hex(4)}" for _ in range(2)]
    commands = [f"netns add {name}" for name in names]
    commands.append(f"-n {names[0]} link add wire type veth peer name wire netns {names[1]}")
    for number, name in enumerate(names, 1):
        commands += [f"-n {name} address add 192.0.2.{number}/24 dev wire"]
        commands += [f"-n {name} link set {interface} up" for interface in ("lo", "wire")]
    if shutil.which("ip") is None:
        pytest.skip("needs iproute2")
    try:
        if any(subprocess.run(["ip", *command.split()], capture_output=True).returncode for command in commands):
            pytest.skip("needs permission to create network namespaces")
        yield names
    finally:
        for name in names:
            subprocess.run(["ip", "netns", "delete", name], capture_output=True)


def gather_in_namespace(name: str) -> int:
    """Run as one rank. Rank 1 shares rank 0's host, where the master's name resolves to loopback."""
    with Path("/run/netns", name).open() as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0
    with init_distributed() as ranks:
        assert ranks.gather(ranks.rank) == [0, 1, 2]
        ranks.agree()
    assert "GLOO_SOCKET_IFNAME" not in os.environ
    return 0


def test_hosts_connect_although_their_names_resolve_to_loopback(two_hosts: list[str], warm: WarmStart) -> None:
    environment = {name: value for name, value in quiet_environment().items() if name != "GLOO_SOCKET_IFNAME"}
    environment |= {"WORLD_SIZE": "3", "MASTER_PORT": "29500"}
    places = [(two_hosts[0], "127.0.1.1"), (two_hosts[0], "127.0.1.1"), (two_hosts[1], "192.0.2.1")]
    assert_success(
        [
            warm.start_function(
                gather_in_namespace, host, environment=environment | {"RANK": str(rank), "MASTER_ADDR": master}
            )
            for rank, (host, master) in enumerate(places)
        ]
    )
