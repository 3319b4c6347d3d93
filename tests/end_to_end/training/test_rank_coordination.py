"""Ranks find each other under every launcher, check that they train the same thing, and report each other's errors."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import DEFAULT, patch

import pytest
import torch
import torch.distributed as dist

import llama_c4
from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.config.errors import DivergedError, RankLostError
from llama_c4.runtime.atomic_io import read_json
from llama_c4.runtime.distributed import ranks as distributed
from llama_c4.runtime.distributed import rendezvous, watchdog
from llama_c4.runtime.distributed.ranks import Ranks, init_distributed
from llama_c4.storage.checkpoint.paths import list_checkpoints
from llama_c4.storage.checkpoint.run_folder import read_status
from llama_c4.storage.checkpoint.store import CheckpointStore
from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.data.small_corpus import write_corpus
from tests.end_to_end.runs import assert_same
from tests.end_to_end.training.two_ranks import assert_success, start_on_two_ranks
from tests.micro_run import text_overrides
from tests.tiers import release_after_first_case
from tests.warm_start import WarmStart

pytestmark = pytest.mark.slow

SHORT = ["training.total_tokens=768", "training.epoch_tokens=384", "logging.progress=off", "evaluation.samples=0"]
Launch = Callable[..., list["subprocess.CompletedProcess[str]"]]


class Saboteur:
    """A callback that misbehaves on rank 1 after the third update."""

    def __init__(self, what: str) -> None:
        self.what = what

    def on_update_end(self, run: Any) -> None:
        if (run.rank, run.step) != (1, 3):
            return
        if self.what == "raise":
            raise ValueError("only here")
        if self.what == "drift":
            next(run.model.parameters()).data.add_(0.01)
        elif not Path(self.what).exists():
            Path(self.what).touch()
            os.kill(os.getpid(), signal.SIGKILL)


class Shaker:
    """A callback whose effect on the weights depends on its state."""

    def __init__(self) -> None:
        self.total = torch.zeros(())

    def on_update_end(self, run: Any) -> None:
        self.total += run.metrics["loss"]
        next(run.model.parameters()).data.add_(1e-4 * self.total)

    def state_dict(self) -> dict[str, Any]:
        return {"total": self.total}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.total = state["total"]


def add_callback(name: str, arguments: str = "") -> str:
    return f"callbacks.test={{_target_:{__name__}.{name},affects_training:true{arguments}}}"


@pytest.fixture
def short(micro: list[str]) -> list[str]:
    return [*micro, *SHORT, "runtime.precision=float64"]


@pytest.fixture
def launch(short: list[str], warm: WarmStart) -> Launch:
    """`launch(*overrides, on_rank_one=[…])` runs two ranks to completion, and adds overrides on rank 1."""

    def run(*overrides: str, on_rank_one: tuple[str, ...] = ()) -> list[subprocess.CompletedProcess[str]]:
        processes = [
            warm.start(["train.py", *short, *overrides, *extra], cwd=ROOT, environment=quiet_environment() | variables)
            for variables, extra in zip(warm.build_rank_variables(2), ((), on_rank_one), strict=True)
        ]
        return [process.completed() for process in processes]

    return run


def read_loss(folder: Path) -> float:
    return read_json(folder / "result.json")["loss"]


@release_after_first_case
@pytest.mark.parametrize(
    ("everywhere", "on_rank_one", "expected"),
    [
        (
            (),
            ("optim.lr=0.03", "evaluation.batch_size=2"),
            r"batch_size is 8 .* optim.lr is 0.004 on rank 0 and 0.03 on rank 1",
        ),
        (
            (),
            (f"callbacks.test={{_target_:{__name__}.Saboteur,what:raise}}",),
            r"the list of callbacks is \[\] on rank 0 and \[.*test.*\] on rank 1",
        ),
        ((), ("data.cache_dir=/nonexistent/cache",), r"/nonexistent/cache.*\[rank 1 on "),
        (("optim.lr=nan",), (), r"optim\.lr=nan.*finite"),
        (("runtime.processes=3",), (), r"runtime.processes=3: the launcher .*WORLD_SIZE=2"),
    ],
    ids=["other settings", "an observer on one rank", "no cache on one node", "invalid on all ranks", "contradiction"],
)
def test_error_at_the_start_ends_all_ranks_and_is_printed_once(
    everywhere: tuple[str, ...], on_rank_one: tuple[str, ...], expected: str, launch: Launch, tmp_path: Path
) -> None:
    first, second = launch(*everywhere, on_rank_one=on_rank_one)
    messages = [line for line in second.stderr.splitlines() if "[c10d]" not in line]  # torch warns without DNS
    assert (first.returncode, second.returncode, messages) == (2, 2, []), first.stderr
    assert re.search(expected, first.stderr, re.DOTALL) and "Traceback" not in first.stderr
    assert not (tmp_path / "runs").exists()


@pytest.mark.release
def test_ranks_with_other_data_or_user_code_are_rejected(
    warm: WarmStart, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each node has its own working directory, with a corpus and a module of the same names."""
    nodes, source = (
        [tmp_path / "a", tmp_path / "b"],
        "class Decay:\n    def on_update_end(self, run):\n        run.log('size', {})\n",
    )
    for node, num_words in zip(nodes, (40, 41), strict=True):
        node.mkdir()
        monkeypatch.chdir(node)
        overrides = text_overrides(Path("corpus"), Path("cache"), tmp_path / "runs")
        write_corpus(Path("corpus"), words=num_words)
        assert main(["prepare", *overrides]) == 0
        (node / "local.py").write_text(source.format(num_words))
    overrides.append("callbacks.test={_target_:local.Decay,affects_training:true}")
    for difference in ("the code of local.Decay is", "the token cache in data.cache_dir is"):
        first, second = (
            warm.start(["train.py", *overrides], cwd=node, environment=quiet_environment() | variables)
            for node, variables in zip(nodes, warm.build_rank_variables(2), strict=True)
        )
        assert (first.wait(), second.wait()) == (2, 2) and difference in first.output()[1], first.output()
        shutil.copy(nodes[0] / "local.py", nodes[1])
    assert not (tmp_path / "runs").exists()


@release_after_first_case
@pytest.mark.parametrize(
    ("what", "expected"),
    [("raise", f"ValueError: only here [rank 1 on {socket.gethostname()}]"), ("drift", "the weights of rank 1 on")],
)
def test_fault_of_one_rank_reaches_the_status_and_spares_the_checkpoints(
    what: str, expected: str, launch: Launch, tmp_path: Path
) -> None:
    first, second = launch(add_callback("Saboteur", f",what:{what}"), "training.rescue.every_minutes=0")
    folder = tmp_path / "runs" / "micro"
    assert first.returncode == 1 and second.returncode != 0 and expected in first.stderr, first.stderr
    assert read_status(folder)["state"] == "failed" and expected in read_status(folder)["message"]
    assert {torch.load(path)["parts"]["progress"]["update"] for path in list_checkpoints(folder)} == {2}


def train_with_a_slow_last_write(overrides: list[str], marker: Path) -> int:
    """Run as one rank. Waiting for the pending checkpoint takes longer than the watchdog's grace period."""
    beat, beats = watchdog.Watchdog._beat, []

    def close(store: CheckpointStore, close: Any = CheckpointStore.close) -> None:
        grace_seconds, watchdog.GRACE_SECONDS, num_beats = watchdog.GRACE_SECONDS, 0.0, len(beats) + 2
        while len(beats) < num_beats:
            time.sleep(0.01)
        watchdog.GRACE_SECONDS = grace_seconds
        close(store)
        marker.touch()

    watchdog.Watchdog._beat, CheckpointStore.close = lambda dog, interval: beats.append(beat(dog, interval)), close
    return train_main(overrides)


def test_rank_zero_finishes_a_pending_checkpoint_after_another_rank_has_failed(
    short: list[str], warm: WarmStart, tmp_path: Path
) -> None:
    overrides, marker = [*short, add_callback("Saboteur", ",what:raise")], tmp_path / "written"
    first, second = start_on_two_ranks(warm, train_with_a_slow_last_write, overrides, marker)
    assert first.wait() == 1 and second.wait() != 0 and marker.exists(), first.output()


@pytest.mark.release
def test_run_resumes_and_is_skipped_without_a_shared_file_system(
    short: list[str], launch: Launch, warm: WarmStart, tmp_path: Path
) -> None:
    overrides, folder = [add_callback("Shaker"), "training.rescue.every_minutes=0"], tmp_path / "runs" / "micro"
    assert train_main([*short, *overrides, "run.name=single"]) == 0
    stopped = warm.start(
        ["train.py", *short, *overrides],
        cwd=ROOT,
        environment=quiet_environment(),
        pauses_at=folder / "rescue" / "update-00000002-*.pt",
    )
    stopped.wait_until_paused()
    stopped.send_signal(signal.SIGTERM)
    assert stopped.wait() == 75
    for message in ("", "already finished"):
        first, second = launch(
            *overrides, "run.on_finished=skip", on_rank_one=(f"run.output_dir={tmp_path / 'other node'}",)
        )
        assert (first.returncode, second.returncode) == (0, 0), first.stderr
        assert message in first.stdout + first.stderr
    assert "resuming from" in (folder / "run.log").read_text() and not (tmp_path / "other node").exists()
    assert read_loss(folder) == pytest.approx(read_loss(tmp_path / "runs" / "single"), abs=1e-12)


def test_tasks_of_a_slurm_step_train_a_sweep_with_a_diverging_job(
    short: list[str], warm: WarmStart, tmp_path: Path
) -> None:
    step = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "2", "SLURM_STEP_NUM_NODES": "1"}
    step["MASTER_PORT"] = warm.build_rank_variables(2)[0]["MASTER_PORT"]
    command = ["train.py", "-m", *short, "run.name=null", "optim.lr=1e-3,1e200,2e-3"]
    tasks = [
        warm.start(command, cwd=ROOT, environment=quiet_environment() | step | {"SLURM_PROCID": rank}) for rank in "01"
    ]
    assert [task.wait() for task in tasks] == [1, 1], tasks[0].output()
    assert ["1 of 3 jobs failed" in task.output()[1] for task in tasks] == [True, False]
    folders = [path.parent for path in (tmp_path / "runs").glob("*/status.json")]
    assert sorted(read_status(folder)["state"] for folder in folders) == ["diverged", "finished", "finished"]
    assert {read_json(folder / "environment.json")["processes"] for folder in folders} == {2}


def train_repeatedly(overrides: list[str], group_file: Path | None) -> int:
    """Run as one rank of a script, which may have initialized its own process group."""
    if group_file is not None:
        rank = int(os.environ.pop("RANK"))
        dist.init_process_group("gloo", init_method=f"file://{group_file}", rank=rank, world_size=2)
    with pytest.raises(DivergedError):
        llama_c4.train(llama_c4.compose(*overrides, "optim.lr=1e200", "run.name=diverges"))
    for _ in range(2):
        folder = llama_c4.train(llama_c4.compose(*overrides, "run.on_finished=skip"))
        assert read_json(folder / "environment.json")["processes"] == 2 and read_loss(folder) > 0
    assert dist.is_initialized() == (group_file is not None)
    if group_file is not None:
        dist.barrier()
    return 0


@release_after_first_case
@pytest.mark.parametrize("has_own_group", [False, True])
def test_script_trains_several_runs(has_own_group: bool, short: list[str], warm: WarmStart, tmp_path: Path) -> None:
    assert_success(start_on_two_ranks(warm, train_repeatedly, short, tmp_path / "group" if has_own_group else None))


def sum_in_a_group_without_a_cpu_backend(group_file: Path) -> int:
    """Run as one rank. On a GPU, `init_process_group()` without a backend creates such a group."""
    dist.init_process_group("cuda:gloo", init_method=f"file://{group_file}", rank=int(os.environ["RANK"]), world_size=2)
    with init_distributed() as ranks:
        counts = torch.tensor([1, ranks.rank])
        ranks.all_reduce([counts])
        ranks.agree()
    assert counts.tolist() == [2, 1]
    return 0


def test_counts_are_summed_if_the_group_of_the_script_is_only_for_gpus(warm: WarmStart, tmp_path: Path) -> None:
    assert_success(start_on_two_ranks(warm, sum_in_a_group_without_a_cpu_backend, tmp_path / "group"))


def count_address_lookups(marker: Path) -> int:
    """Run as one rank. Rank 0 begins the second run only after rank 1 has looked for it three times."""
    with init_distributed() as ranks:
        ranks.agree()
    with (
        patch.object(rendezvous, "read_master_address", wraps=rendezvous.read_master_address) as read_address,
        patch.object(rendezvous, "_find_rank_zero", wraps=rendezvous._find_rank_zero) as find,
    ):
        find.side_effect = lambda master: (find.call_count > 3 and marker.touch()) or DEFAULT
        while ranks.is_rank_zero and not marker.exists():
            time.sleep(0.01)
        with init_distributed() as ranks:
            ranks.agree()
    assert read_address.call_count == 1
    return 0


def test_waiting_rank_looks_up_the_address_once(warm: WarmStart, tmp_path: Path) -> None:
    """Under srun, every lookup is a request to the cluster's controller."""
    assert_success(start_on_two_ranks(warm, count_address_lookups, tmp_path / "waited"))


@pytest.mark.release
def test_two_torchrun_agents_restart_a_sweep_after_a_rank_is_killed(
    short: list[str], warm: WarmStart, tmp_path: Path
) -> None:
    endpoint = f"127.0.0.1:{warm.build_rank_variables(2)[0]['MASTER_PORT']}"
    command = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", "--nproc-per-node=1", "--max-restarts=9"]
    command += ["--rdzv-backend=c10d", f"--rdzv-endpoint={endpoint}", "--local-addr=127.0.0.1"]
    overrides = [*short, "run.name=null", "optim.lr=1e-3,2e-3", "training.rescue.every_minutes=0"]
    overrides.append(add_callback("Saboteur", f",what:{tmp_path / 'killed'}"))
    log = tmp_path / "log"
    with log.open("a") as output:
        agents = [
            subprocess.Popen(
                [*command, f"--rdzv-conf=is_host={is_host}", "train.py", "-m", *overrides],
                cwd=ROOT,
                env=quiet_environment(),
                stdout=output,
                stderr=output,
            )
            for is_host in (1, 0)
        ]
    try:
        assert [agent.wait() for agent in agents] == [0, 0], log.read_text()
    finally:
        for agent in agents:
            agent.terminate()
    assert "job 0 failed" not in log.read_text()  # the surviving rank must not start the next job alone
    assert any("resuming from" in path.read_text() for path in (tmp_path / "runs").glob("*/run.log"))
    assert len(list((tmp_path / "runs").glob("*/result.json"))) == 2


def wait_for_watchdog(ranks: Ranks, condition: Callable[[Any], bool]) -> None:
    while not condition(ranks._watchdog):
        time.sleep(0.01)


def work_slowly_and_then_hang() -> int:
    """Run as one rank. Rank 0's watchdog counts two beats without progress as more than the timeout."""
    ranks = init_distributed()
    dog, beat = ranks._watchdog, ranks._watchdog._beat

    def beat_as_if_long_ago(interval: float) -> None:
        dog._stalled_seconds += 700 * (dog._stalled_seconds > 0)
        beat(interval)

    def compile_slowly(graph: Any, inputs: Any) -> Any:
        dog._beat = beat_as_if_long_ago
        wait_for_watchdog(ranks, lambda dog: dog._stalled_seconds > 600)
        dog._beat = beat
        return graph

    if ranks.is_rank_zero:
        with ranks.rank_zero_work():
            compile_slowly(None, None)
        wait_for_watchdog(ranks, lambda dog: dog._stalled_seconds < 600)
        torch.compile(lambda x: x + 1, backend=compile_slowly)(torch.zeros(1))
    ranks.agree()
    with (
        pytest.raises(RankLostError, match=r"no rank has made progress for 600 .*rank 1 on .*test_rank_coordination"),
        ranks,
    ):
        if ranks.is_rank_zero:
            wait_for_watchdog(ranks, lambda dog: "wait_for_watchdog" in dog._peers[0].heartbeat.get("location", ""))
            dog._beat = beat_as_if_long_ago
        else:
            wait_for_watchdog(ranks, lambda dog: dog.failure is not None)
        ranks.agree()
    return 0


def test_only_long_operations_and_compilation_may_exceed_the_timeout(warm: WarmStart) -> None:
    assert_success(start_on_two_ranks(warm, work_slowly_and_then_hang))


def train_until_rank_one_freezes(overrides: list[str], marker: Path) -> int:
    watchdog.STOP_SILENCE_SECONDS, report_progress = 2.0, Ranks.report_progress

    def freeze(ranks: Ranks) -> None:
        if ranks.rank == 1 and any(marker.parent.glob("runs/micro/rescue/*.pt")):
            marker.touch()
            os.kill(os.getpid(), signal.SIGSTOP)
        report_progress(ranks)

    Ranks.report_progress = freeze
    return train_main(overrides)


def test_rank_that_waits_for_a_frozen_rank_acts_on_sigterm(short: list[str], warm: WarmStart, tmp_path: Path) -> None:
    overrides, marker = [*short, "training.rescue.every_minutes=0"], tmp_path / "frozen"
    first, second = start_on_two_ranks(warm, train_until_rank_one_freezes, overrides, marker)
    while not marker.exists():
        assert first.poll() is None, first.output()
        time.sleep(0.01)
    first.send_signal(signal.SIGTERM)
    assert first.wait() == 75, first.output()
    assert read_status(tmp_path / "runs" / "micro")["state"] == "interrupted"
    second.send_signal(signal.SIGKILL)


def broadcast_and_request(ranks: Ranks, state: dict[str, Any]) -> tuple[Any, list[int]]:
    distributed.BROADCAST_CHUNK_BYTES, sums = 40, []
    received = ranks.broadcast_state(state if ranks.is_rank_zero else None)
    inner = ranks.register("inner", lambda number: sum(ranks.gather(number + ranks.rank)))
    outer = ranks.register("outer", lambda number: sums.append(inner(number)))
    if ranks.is_rank_zero:
        with ranks.rank_zero_work():
            outer(10)
            outer(number=20)
    assert ranks.agree(stop=ranks.rank == 1)
    return received, sums


def test_state_and_requests_of_rank_zero_reach_the_other_ranks(warm: WarmStart) -> None:
    matrix = torch.arange(35.0).view(5, 7)
    state = {"views": [matrix.T, matrix[1:3], matrix[2:3, 4]], "empty": torch.zeros(0, 3), "plain": (1, None, "a")}
    state |= {"scalar": torch.tensor(3), "half": matrix.bfloat16(), "mask": matrix > 3}
    for received, sums in warm.call_on_ranks(2, broadcast_and_request, state):
        assert_same(received, state)
        assert sums == [21, 41]
