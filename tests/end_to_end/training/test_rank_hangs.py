"""A stuck run ends on all ranks, and one rank's failure raises on the others, on CPUs and on emulated GPUs."""

import ctypes
import itertools
import json
import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

import llama_c4
from llama_c4.commands.train import train_main
from llama_c4.config.errors import RankError, RankLostError, TrainingError
from llama_c4.runtime.distributed import ranks as distributed
from llama_c4.runtime.distributed import supervisor, watchdog
from llama_c4.runtime.distributed.ranks import init_distributed
from llama_c4.runtime.distributed.watchdog import Watchdog
from llama_c4.storage.checkpoint.components import Components
from llama_c4.storage.checkpoint.paths import list_checkpoints
from llama_c4.storage.checkpoint.run_folder import read_status
from llama_c4.trainer.decentralized.exchange import Exchange
from llama_c4.trainer.sync import SyncEngine
from llama_c4.training_plan import Progress
from tests.emulated_gpu import controls
from tests.end_to_end.runs import records
from tests.end_to_end.training.two_ranks import assert_success, start_on_two_ranks
from tests.tiers import mark_release, release_after_first_case
from tests.warm_start import WarmStart

pytestmark = pytest.mark.slow

SHORT = ["training.total_tokens=640", "training.epoch_tokens=640", "training.micro_batch_size=4"]
SHORT += ["logging.progress=off", "evaluation.samples=0", "evaluation.full_at_end=false"]
"""Five updates of one micro-step."""
ON_GPU = ["runtime.device=cuda", "runtime.precision=float32", "runtime.compile=false"]
PACKED = ["topology=packed4_awc", "training.micro_batch_size=2", "runtime.sync_every=1"]
SUSPENDED_SECONDS = 11.0
CHECKPOINTS = "training.rescue.every_minutes=0"


@pytest.fixture
def on_gpu(micro: list[str]) -> list[str]:
    return [*micro, *SHORT, *ON_GPU]


def find_watchdog() -> Watchdog:
    return next(thread for thread in threading.enumerate() if thread.name == "watchdog")._target.__self__


def act_before_call(owner: Any, name: str, action: Callable[[], None], number: int = 2) -> None:
    method, calls = getattr(owner, name), itertools.count(1)

    def act_and_call(*args: Any, **kwargs: Any) -> Any:
        if next(calls) == number:
            action()
        return method(*args, **kwargs)

    setattr(owner, name, act_and_call)


# --- the main thread cannot be interrupted ---


def train_until_launches_block(overrides: list[str]) -> int:
    def block() -> None:
        dog = find_watchdog()
        dog._timeout_seconds, watchdog.GRACE_SECONDS, limits = 3.0, 0.0, []
        dog._peers[0].has_left.set()  # or a slow rank would count as frozen
        dog._supervisor.renew = lambda seconds, renew=dog._supervisor.renew: limits.append(renew(seconds))
        while len(limits) < 2:
            time.sleep(0.01)
        controls.block_launches()
        torch.ones(1, device="cuda")

    act_before_call(Progress, "finish", block)
    return train_main(overrides)


@pytest.mark.release
@pytest.mark.emulated_gpu
def test_ranks_that_block_with_the_gil_are_killed(on_gpu: list[str], emulated: WarmStart) -> None:
    ranks = start_on_two_ranks(emulated, train_until_launches_block, on_gpu)
    assert [process.wait() for process in ranks] == [-signal.SIGKILL] * 2
    assert all("is blocked in a call that cannot be interrupted" in process.output()[1] for process in ranks)


def shorten_grace_period_after_leaving() -> None:
    def leave(dog: Watchdog, count: int | None, leave: Any = Watchdog.leave) -> bool:
        is_equal = leave(dog, count)
        watchdog.GRACE_SECONDS, dog._stall_limit_seconds = 3.0, 1.0
        return is_equal

    Watchdog.leave = leave


def diverge_with_an_abort_that_blocks(overrides: list[str]) -> int:
    controls.block_aborts()
    shorten_grace_period_after_leaving()
    train_main([*overrides, "optim.lr=1e30"])
    return 0  # reached only if the abort has returned


@pytest.mark.emulated_gpu
def test_ranks_exit_if_the_abort_never_returns(on_gpu: list[str], emulated: WarmStart, tmp_path: Path) -> None:
    ranks = start_on_two_ranks(emulated, diverge_with_an_abort_that_blocks, on_gpu)
    assert {process.wait() for process in ranks} <= {1, -signal.SIGKILL}
    assert read_status(tmp_path / "runs" / "micro")["state"] == "diverged"


def close_a_group_that_blocks_on_rank_one() -> int:
    with init_distributed() as ranks:
        ranks.agree()
        if not ranks.is_rank_zero:
            shorten_grace_period_after_leaving()
            dist.destroy_process_group = threading.Event().wait
    return 0


def test_last_rank_exits_if_destroying_the_group_never_returns(warm: WarmStart) -> None:
    first, second = start_on_two_ranks(warm, close_a_group_that_blocks_on_rank_one)
    assert first.wait() == 0 and second.wait() in (1, -signal.SIGKILL)


def fail_with_an_operation_that_never_completes(marker: Path) -> int:
    """Run as one rank. Rank 0 keeps its connections open, so nothing ends rank 1's all-reduce."""
    distributed._interrupt_group, watchdog.GRACE_SECONDS = lambda group: None, 3600.0
    with pytest.raises((ValueError, RankError)), init_distributed() as ranks:
        group = dist.group.WORLD  # as DDP holds it
        if not ranks.is_rank_zero:
            dist.all_reduce(torch.zeros(1), async_op=True)
            raise ValueError
        ranks._watchdog.wait_for_failure(3600)
        ranks.agree()
    while ranks.is_rank_zero and not marker.exists():
        time.sleep(0.01)
    del group
    marker.touch()
    return 0


def test_dropping_a_failed_group_does_not_wait_for_its_operations(warm: WarmStart, tmp_path: Path) -> None:
    assert_success(start_on_two_ranks(warm, fail_with_an_operation_that_never_completes, tmp_path / "dropped"))


WAITS = {
    "agreement": lambda ranks: ranks.agree(),
    "user's collective": lambda ranks: dist.barrier(),
    "message": lambda ranks: Exchange(ranks, 2).gather(torch.zeros(1, 4)),
}


def wait_with_extended_timeout_for_a_stuck_rank(name: str) -> int:
    with pytest.raises(RankLostError, match="no rank has made progress"), init_distributed() as ranks:
        ranks.agree()
        if ranks.is_rank_zero:
            ranks._watchdog._stall_limit_seconds = 1.0
        else:
            ranks._watchdog.wait_for_failure(3600)
        with ranks.translate_errors(), ranks.extend_timeout():
            WAITS[name](ranks)
    return 0


@pytest.mark.parametrize("name", WAITS)
def test_waiting_for_a_stuck_rank_ignores_an_extended_timeout(name: str, warm: WarmStart) -> None:
    assert_success(start_on_two_ranks(warm, wait_with_extended_timeout_for_a_stuck_rank, name))


def test_failure_is_found_after_a_backlog_of_heartbeats() -> None:
    """A rank 0 that was frozen must know of an abort before it stores anything."""
    connection, peer = socket.socketpair()
    dog = Watchdog(0, {1: connection}, ["a", "b"], 600.0, Mock(watchdog.Backend))
    dog.close()  # its thread must not read first
    with connection, peer:
        heartbeat = {"is_busy": False, "progress": 0, "location": "x" * 1000, "is_signalled": False}
        peer.sendall(80 * (json.dumps(heartbeat).encode() + b"\n"))
        watchdog.send_message(peer, failure=("RankError", "aborted"))
        assert dog.poll() == ("RankError", "aborted")


def finish_long_operation_after_a_failure(marker: Path) -> int:
    with pytest.raises((ValueError, RankError)), init_distributed() as ranks:
        if not ranks.is_rank_zero:
            while not marker.exists():
                time.sleep(0.01)
            raise ValueError
        with ranks.extend_timeout():
            marker.touch()
            while ranks._watchdog._overtime_seconds < 2:
                time.sleep(0.01)
            assert ranks._watchdog._leaving_seconds == 0
        ranks.agree()
    return 0


def test_a_long_operation_does_not_use_up_the_grace_period(warm: WarmStart, tmp_path: Path) -> None:
    assert_success(start_on_two_ranks(warm, finish_long_operation_after_a_failure, tmp_path / "working"))


def suspend_for_longer_than_the_timeout() -> int:
    with init_distributed() as ranks:
        dog, beats = ranks._watchdog, []
        dog._beat = lambda interval, beat=dog._beat: beats.append(beat(interval))

        def wait_for_beats() -> None:
            beats.clear()
            while len(beats) < 2:
                time.sleep(0.01)

        ranks.agree()
        dog._timeout_seconds, watchdog.GRACE_SECONDS = SUSPENDED_SECONDS - 1, 0.0
        wait_for_beats()
        os.kill(os.getpid(), signal.SIGSTOP)
        wait_for_beats()
        dog._timeout_seconds, watchdog.GRACE_SECONDS = 600.0, 30.0
        ranks.agree()
    return 0


@pytest.mark.release
def test_suspended_job_continues(warm: WarmStart) -> None:
    ranks = start_on_two_ranks(warm, suspend_for_longer_than_the_timeout)
    while not all(supervisor._is_suspended(process.pid) for process in ranks):
        assert all(process.poll() is None for process in ranks), [process.output() for process in ranks]
        time.sleep(0.01)
    time.sleep(SUSPENDED_SECONDS)  # the suspension under test
    for process in ranks:
        process.send_signal(signal.SIGCONT)
    assert_success(ranks)


# --- NCCL is aborted, and the process trains again ---


def list_written_updates(folder: Path) -> set[int]:
    checkpoints = {torch.load(path)["parts"]["progress"]["update"] for path in list_checkpoints(folder)}
    paths = [*folder.glob("metrics.jsonl"), *folder.glob("dynamics/scalars.jsonl")]
    lines = [line for path in paths for line in path.read_text().splitlines()]
    return checkpoints | {json.loads(line)["update"] for line in lines}


def assert_same_losses_as_on_a_cpu(overrides: list[str], runs: Path) -> None:
    assert train_main([*overrides, "runtime.device=cpu", "run.name=cpu"]) == 0
    actual, expected = ([row["loss"] for row in records(runs / name) if "loss" in row] for name in ("micro", "cpu"))
    assert expected and actual == pytest.approx(expected, rel=1e-6)


def stall_nccl_and_resume(overrides: list[str], trigger: tuple[type, str], last_intact: int, folder: Path) -> int:
    """Run as one rank. The collectives hang from the second call of a method on."""

    def lower_limit() -> None:
        find_watchdog()._stall_limit_seconds = 3.0

    originals = {(owner, name): getattr(owner, name) for owner, name in (trigger, (Progress, "finish"))}
    act_before_call(*trigger, controls.stall_nccl)
    # Only rank 0 saves, so the other rank may never reach the trigger.
    act_before_call(*(trigger if os.environ["RANK"] == "0" else (Progress, "finish")), lower_limit)
    with pytest.raises(RankLostError, match="no rank has made progress"):
        llama_c4.train(llama_c4.compose(*overrides))
    if is_rank_zero := os.environ["RANK"] == "0":
        state, updates = read_status(folder)["state"], list_written_updates(folder)
    controls.get_variable("stalls_nccl").value = 0
    for (owner, name), method in originals.items():
        setattr(owner, name, method)
    llama_c4.train(llama_c4.compose(*overrides))
    assert not is_rank_zero or (state == "failed" and max(updates, default=0) <= last_intact), (state, updates)
    return 0


STALLS = {
    "record": (["logging.log_every=1"], (Progress, "finish"), 2),
    "checkpoint": ([CHECKPOINTS], (Progress, "finish"), 2),
    "dynamics": (["dynamics.norms=1"], (Progress, "finish"), 2),
    "packed record": ([*PACKED, "logging.log_every=1"], (Progress, "finish"), 1),
    "packed checkpoint": ([*PACKED, CHECKPOINTS], (Components, "collect"), 1),
}
"""Where the host first waits → (overrides, trigger, the last update that needs no stuck collective)."""


@pytest.mark.emulated_gpu
@pytest.mark.parametrize("name", mark_release(STALLS, "dynamics", "packed checkpoint", "packed record"))
def test_stuck_collective_raises_and_nothing_is_written_after_the_abort(
    name: str, on_gpu: list[str], emulated: WarmStart, tmp_path: Path
) -> None:
    """The host notices the stuck collective only when it next reads a value, which may be under an extended timeout."""
    (overrides, *stall), folder = STALLS[name], tmp_path / "runs" / "micro"
    overrides = [*on_gpu, "logging.log_every=100", *overrides]
    assert_success(start_on_two_ranks(emulated, stall_nccl_and_resume, overrides, *stall, folder))
    assert_same_losses_as_on_a_cpu(overrides, folder.parent)


def run_out_of_memory_on_rank_one_and_resume(overrides: list[str], trigger: tuple[type, str], marker: Path) -> int:
    """Run as one rank. Rank 1 fails before the first call of a method, once rank 0 has entered its next all-reduce."""

    def fail() -> None:
        while not marker.exists():
            time.sleep(0.01)
        raise torch.OutOfMemoryError("CUDA out of memory")

    watch = partial(act_before_call, dist, "all_reduce", marker.touch, 1)
    act_before_call(*trigger, fail if os.environ["RANK"] == "1" else watch, 1)
    with pytest.raises(TrainingError, match="cuda:1 is out of memory"):
        llama_c4.train(llama_c4.compose(*overrides))
    llama_c4.train(llama_c4.compose(*overrides))
    return 0


@release_after_first_case
@pytest.mark.parametrize(
    ("topology", "trigger"),
    [
        pytest.param([], (SyncEngine, "accumulate"), id="first collective"),
        pytest.param(PACKED, (Progress, "finish"), id="packed"),
    ],
)
@pytest.mark.emulated_gpu
def test_error_on_one_gpu_raises_on_the_other_and_the_next_run_trains(
    topology: list[str], trigger: tuple[type, str], on_gpu: list[str], emulated: WarmStart, tmp_path: Path
) -> None:
    arguments = [*on_gpu, *topology], trigger, tmp_path / "waiting"
    assert_success(start_on_two_ranks(emulated, run_out_of_memory_on_rank_one_and_resume, *arguments))
    assert_same_losses_as_on_a_cpu([*on_gpu, *topology], tmp_path / "runs")


def fail_with_a_collective_of_the_script_in_flight(group_file: Path, marker: Path) -> int:
    """Run as one rank of a script that has its own NCCL group. Rank 1 fails instead of joining an all-reduce."""
    torch.cuda.set_device(rank := int(os.environ["RANK"]))
    dist.init_process_group("nccl", init_method=f"file://{group_file}", rank=rank, world_size=2)
    distributed.GRACE_SECONDS = 2.0  # the group is interrupted after half of it
    with pytest.raises((ValueError, RankError)), init_distributed() as ranks:
        ranks.connect_device(torch.device("cuda", rank))
        controls.stall_nccl()
        while rank == 1 and not marker.exists():
            time.sleep(0.01)
        if rank == 1:
            raise ValueError
        dist.all_reduce(torch.zeros(1, device="cuda"), async_op=True)
        marker.touch()
        ranks.agree()
    torch.cuda.synchronize()
    return 0


@pytest.mark.emulated_gpu
def test_failure_leaves_no_stuck_collective_in_the_group_of_a_script(emulated: WarmStart, tmp_path: Path) -> None:
    arguments = tmp_path / "group", tmp_path / "queued"
    ranks = start_on_two_ranks(emulated, fail_with_a_collective_of_the_script_in_flight, *arguments)
    assert_success(ranks)
    assert all("left your process group unusable" in process.output()[1] for process in ranks)


def fail_in_the_group_of_the_script(is_matched: bool, folder: Path) -> int:
    """Run as one rank. Rank 1 fails after an all-reduce, or instead of joining it."""
    rank, marker = int(os.environ["RANK"]), folder / "started"
    dist.init_process_group("gloo", init_method=f"file://{folder}/first", rank=rank, world_size=2)
    watchdog.GRACE_SECONDS = distributed.GRACE_SECONDS = 3600.0
    with pytest.raises((ValueError, RankError)), init_distributed() as ranks:
        if rank == 0 or is_matched:
            dist.all_reduce(torch.zeros(5), async_op=not is_matched)
        if rank == 0:
            marker.touch()
            ranks.agree()
        while not marker.exists():
            time.sleep(0.01)
        raise ValueError
    if not is_matched:
        dist.destroy_process_group()
        dist.init_process_group("gloo", init_method=f"file://{folder}/second", rank=rank, world_size=2)
    dist.all_reduce(count := torch.ones(1))
    dist.barrier()
    return int(count != 2)


@pytest.mark.parametrize("is_matched", [True, False])
def test_group_of_a_script_stays_usable_or_all_ranks_warn(is_matched: bool, warm: WarmStart, tmp_path: Path) -> None:
    ranks = start_on_two_ranks(warm, fail_in_the_group_of_the_script, is_matched, tmp_path)
    assert_success(ranks)
    assert ["left your process group unusable" in process.output()[1] for process in ranks] == [not is_matched] * 2


def connect_inside_an_open_nccl_group() -> int:
    """Run as one rank. torch leaves NCCL in this state if `batch_isend_irecv` raises."""
    torch.cuda.set_device(device := torch.device("cuda", int(os.environ["RANK"])))
    with pytest.raises(RankError, match="collectives have no effect"), init_distributed() as ranks:
        controls.load_library().ncclGroupStart()
        ranks.connect_device(device)
    return 0


@pytest.mark.emulated_gpu
def test_run_does_not_start_if_nccl_only_queues_its_calls(emulated: WarmStart) -> None:
    assert_success(start_on_two_ranks(emulated, connect_inside_an_open_nccl_group))


def train_deterministically(overrides: list[str]) -> int:
    assert train_main([*overrides, "runtime.deterministic=true", "training.total_tokens=384"]) == 0
    getenv = ctypes.CDLL(None).getenv  # os.environ does not see what C++ sets
    getenv.restype = ctypes.c_char_p
    assert getenv(b"NCCL_ALGO") == b"^NVLS"
    return 0


@pytest.mark.emulated_gpu
def test_deterministic_run_excludes_the_nondeterministic_nccl_algorithm(on_gpu: list[str], emulated: WarmStart) -> None:
    assert_success(start_on_two_ranks(emulated, train_deterministically, on_gpu))
