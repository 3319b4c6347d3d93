"""Stopped or killed packed runs resume bitwise, and resuming with a different recipe is rejected."""

import contextlib
import os
import random
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from tests.command_line import Start
from tests.end_to_end.packed.runs import ADAPTIVE, GOSSIP, SEPARATE, packed_overrides, run
from tests.end_to_end.resume.fork_server import ForkServer
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.linux import needs_linux
from tests.processes import has_ended
from tests.tiers import mark_release, release_after_first_case

ATC = ["topology=packed4_atc"]
DETERMINISTIC = ["runtime.deterministic=true"]
# Epochs of 9 blocks per worker: two updates of 4 blocks (micro-batches of 3 and 1), then one update of 1 block.
ACCUMULATED = ["training.batch_tokens=64", "training.micro_batch_size=3"]

VARIANTS = {
    "awc, adaptive consensus": [*GOSSIP, *ADAPTIVE],
    "atc, offsets 1, 2, 4": [*ATC, "topology.num_workers=5"],
    "identity, separate": [*SEPARATE, *ACCUMULATED],
}


def variant_overrides(variant: list[str], cache: Path, runs: Path, *, epochs: int = 2) -> list[str]:
    workers = 5 if "topology.num_workers=5" in variant else 4
    accumulated = [override for override in variant if override in ACCUMULATED]
    rest = [override for override in variant if override not in ACCUMULATED]
    return [*packed_overrides(cache, runs, rest, workers=workers, epochs=epochs), *accumulated]


def assert_equal_runs(a: Path, b: Path) -> None:
    """Assert equal records (including gamma, phase and worker losses) and bitwise equal final checkpoints."""
    assert records(a) == records(b)
    assert_same(final_parts(a), final_parts(b))


@pytest.mark.slow
@pytest.mark.parametrize("variant", mark_release(VARIANTS, "identity, separate", "atc, offsets 1, 2, 4"))
def test_run_stopped_at_every_poll_resumes_bitwise(variant: str, micro_cache: Path, tmp_path: Path) -> None:
    """Stop every attempt at its first poll. Evaluations restart, so allow one more poll until they complete.

    test_resume.py covers runs that are stopped only once; the training loop is the same.
    """
    overrides = [*variant_overrides(VARIANTS[variant], micro_cache, tmp_path / "runs"), *DETERMINISTIC]
    code, polls = run([*overrides, "run.name=whole"])
    assert code == 0 and polls > 20
    folder, attempts, k, before = tmp_path / "runs" / "micro", 1, 0, set[str]()
    while run(overrides, stop_at=k)[0] == 75:
        k, before = (k + 1 if list_checkpoints(folder) == before else 0), list_checkpoints(folder)
        attempts += 1
    assert attempts >= polls
    assert_equal_runs(folder, tmp_path / "runs" / "whole")


@pytest.mark.slow
def test_stop_inside_an_update_keeps_accumulated_gradients(micro_cache: Path, tmp_path: Path) -> None:
    overrides = variant_overrides([*SEPARATE, *ACCUMULATED], micro_cache, tmp_path / "runs")
    assert run([*overrides, "run.name=whole"])[0] == 0
    assert run(overrides, stop_at=3)[0] == 75  # two micro-steps and an update, then one micro-step
    (rescue,) = (tmp_path / "runs" / "micro" / "rescue").glob("*.pt")
    state = torch.load(rescue, weights_only=True)["parts"]
    assert state["progress"]["micro_step"] == 1
    assert state["engine"]["accumulated"]["gradients"].abs().sum(dim=1).min() > 0
    assert state["engine"]["accumulated"]["counts"].tolist() == [48.0] * 3
    assert run(overrides)[0] == 0
    assert_equal_runs(tmp_path / "runs" / "micro", tmp_path / "runs" / "whole")


# --- real processes ---------------------------------------------------------------------------------------------------

LONGER = ["training.rescue.every_minutes=0.0005", "evaluation.subset_blocks=4"]


def longer_overrides(topology: list[str], cache: Path, runs: Path) -> list[str]:
    return [*packed_overrides(cache, runs, topology), *LONGER, "training.total_tokens=7680"]


@pytest.mark.release
@needs_linux
def test_kills_at_random_moments_lose_nothing(micro_cache: Path, tmp_path: Path) -> None:
    """One topology is enough: `tests/combinations` shows that checkpoints are complete for the others."""
    folder = tmp_path / "runs" / "micro"
    overrides = [*longer_overrides([*GOSSIP, *ADAPTIVE], micro_cache, tmp_path / "runs"), *DETERMINISTIC]
    assert run([*overrides, "run.name=whole"])[0] == 0
    rng, kills = random.Random(7), 0
    with ForkServer(overrides) as server:
        while kills < 10:
            before = list_checkpoints(folder)
            pid = server.fork()
            if kills % 4:  # otherwise, kill it during startup
                wait_until(lambda before=before, pid=pid: list_checkpoints(folder) != before or has_ended(pid))
            time.sleep(rng.uniform(0, 0.2))
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            if server.wait() == 0:  # it finished before the kill, so start over
                assert_equal_runs(folder, tmp_path / "runs" / "whole")
                folder.rename(folder.with_name(f"done-{len(list(folder.parent.iterdir()))}"))
                continue
            kills += 1
        server.fork()
        assert server.wait() == 0
    assert_equal_runs(folder, tmp_path / "runs" / "whole")
    attempts = [path.read_text() for path in folder.parent.glob("*/lineage.jsonl")]
    assert sum(text.count('"resumed_from": "rescue/') for text in attempts) >= 4


def list_checkpoints(folder: Path) -> set[str]:
    """List the checkpoints that a run could resume from. The set changes as the run makes progress."""
    return {path.name for path in (*folder.glob("rescue/*.pt"), *folder.glob("final.pt"))}


def wait_until(condition: Callable[[], bool]) -> None:
    while not condition():
        time.sleep(0.002)


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["awc", pytest.param("atc", marks=pytest.mark.slow)])
def test_sigterm_saves_a_checkpoint_and_the_run_resumes(
    scheme: str, micro_cache: Path, tmp_path: Path, start: Start
) -> None:
    topology = [f"topology=packed4_{scheme}", *ADAPTIVE]
    overrides = [*packed_overrides(micro_cache, tmp_path / "runs", topology), *LONGER, *DETERMINISTIC]
    assert run([*overrides, "run.name=whole"])[0] == 0
    folder = tmp_path / "runs" / "micro"
    process = start(*overrides, pauses_at=folder / "best.json")
    process.wait_until_paused()
    process.send_signal(signal.SIGTERM)
    assert process.wait() == 75
    assert run(overrides)[0] == 0
    assert_equal_runs(folder, tmp_path / "runs" / "whole")


# --- recipe changes ---------------------------------------------------------------------------------------------------

RECIPE_CHANGES = {
    "another number of workers": (
        ["topology.num_workers=2", "training.micro_batch_size=4"],
        r"topology.num_workers: 4 → 2",
    ),
    "another scheme": (["topology.scheme=atc"], "topology.scheme: awc → atc"),
    "another topology": (["topology.name=complete"], "topology.name: one_peer_exponential → complete"),
    "identity": (["topology.name=identity"], "topology.name: one_peer_exponential → identity"),
    "adaptive consensus": (ADAPTIVE, "topology.adaptive_consensus"),
    "another width": (["model.intermediate_size=48"], "model.intermediate_size: 32 → 48"),
    "one model": (["topology=sync"], "topology.name: one_peer_exponential → sync"),
    "per-worker lr": (["optim.lr=[0.008,0.008,0.008,0.004]"], "optim.lr: 0.008 → "),
}


@pytest.fixture(scope="module")
def stopped_run(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A gossip run with optim.lr=0.008 that was stopped in its first epoch. Shared: copy it before use."""
    runs = tmp_path_factory.mktemp("stopped")
    assert run(packed_overrides(micro_cache, runs, [*GOSSIP, "optim.lr=0.008"]), stop_at=9)[0] == 75
    return runs / "micro"


@pytest.mark.slow
@pytest.mark.parametrize("other", RECIPE_CHANGES)
def test_resuming_with_a_different_recipe_is_rejected(
    other: str, stopped_run: Path, micro_cache: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides = packed_overrides(micro_cache, tmp_path / "runs", [*GOSSIP, "optim.lr=0.008"])
    before = read_files(shutil.copytree(stopped_run, tmp_path / "runs" / "micro"))
    changes, difference = RECIPE_CHANGES[other]
    if other == "one model":
        overrides = [override for override in overrides if not override.startswith("topology")]
    assert train_main([*overrides, *changes]) == 2
    stderr = capsys.readouterr().err
    assert difference in stderr and "different recipe" in stderr and "Traceback" not in stderr, stderr
    assert read_files(tmp_path / "runs" / "micro") == before


def read_files(folder: Path) -> dict[str, bytes]:
    """Read all files of a run folder except the lock, which every attempt rewrites."""
    return {str(p): p.read_bytes() for p in folder.rglob("*") if p.is_file() and p.name != ".lock"}


@pytest.mark.slow
def test_resume_flag_rejects_another_topology(
    stopped_run: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = shutil.copytree(stopped_run, tmp_path / "micro")
    assert main(["train", "--resume", str(folder), "topology.scheme=atc"]) == 2
    assert "topology.scheme: awc → atc" in capsys.readouterr().err
