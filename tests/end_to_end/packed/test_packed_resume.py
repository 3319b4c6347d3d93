"""A packed run that is stopped at any moment, or killed, ends as the run that never was; what it does not continue."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from tests.end_to_end.conftest import Start
from tests.end_to_end.packed.runs import ADAPTIVE, GOSSIP, IDENTITY, SEPARATE, packed_overrides, rows, run
from tests.end_to_end.resume.test_kills import ForkServer
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.processes import has_ended

ATC = ["topology=packed4_atc"]
DETERMINISTIC = ["runtime.deterministic=true"]
# Epochs of 9 blocks a worker in updates of 4: two updates in three micro-steps each, of 3 and 1 blocks, and a last one.
ACCUMULATED = ["training.batch_tokens=64", "training.micro_batch_size=3"]

VARIANTS = {
    "awc": GOSSIP,
    "atc": ATC,
    "awc, adaptive consensus": [*GOSSIP, *ADAPTIVE],
    "atc, adaptive consensus": [*ATC, *ADAPTIVE],
    "awc, offsets 1, 2, 4": [*GOSSIP, "topology.num_workers=5"],
    "atc, offsets 1, 2, 4": [*ATC, "topology.num_workers=5"],
    "random matchings": [*GOSSIP, "topology.name=random_matching", "topology.matching_seed=3"],
    "moments that move once in a window": [*GOSSIP, "optim=accum_adamw"],
    "loader v1": [*GOSSIP, "loader=v1"],
    "identity, shared": [*IDENTITY, *ACCUMULATED],
    "identity, separate": [*SEPARATE, *ACCUMULATED],
    "identity, separate, loader v1": [*SEPARATE, *ACCUMULATED, "loader=v1"],
}


def overrides_of(variant: list[str], cache: Path, runs: Path) -> list[str]:
    workers = 5 if "topology.num_workers=5" in variant else 4
    accumulated = [word for word in variant if word in ACCUMULATED]
    rest = [word for word in variant if word not in ACCUMULATED]
    return [*packed_overrides(cache, runs, rest, workers=workers), *accumulated]


def assert_equal_runs(a: Path, b: Path) -> None:
    """Every record but its times, with gamma, phase and the workers' losses, and every bit of the final states."""
    assert records(a) == records(b)
    assert_same(final_parts(a), final_parts(b))


@pytest.mark.parametrize("variant", VARIANTS)
def test_a_packed_run_stopped_again_and_again_equals_the_uninterrupted(
    variant: str, micro_cache: Path, tmp_path: Path
) -> None:
    overrides = [*overrides_of(VARIANTS[variant], micro_cache, tmp_path / "runs"), *DETERMINISTIC]
    assert run([*overrides, "run.name=whole"])[0] == 0
    starts = 1
    while run(overrides, stop_at=7)[0] == 75:  # an odd number of moments: stops fall at every place of a cycle
        starts += 1
    assert starts >= 5
    assert_equal_runs(tmp_path / "runs" / "micro", tmp_path / "runs" / "whole")


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["awc, adaptive consensus", "atc, offsets 1, 2, 4", "identity, separate"])
def test_a_packed_run_stopped_at_every_moment_equals_the_uninterrupted(
    variant: str, micro_cache: Path, tmp_path: Path
) -> None:
    """Every start is stopped at its first moment; inside an evaluation, which begins anew, one moment later each time.

    Stops from which a run goes on to its end without another one are in test_resume.py: the loop is the same.
    """
    overrides = [*overrides_of(VARIANTS[variant], micro_cache, tmp_path / "runs"), *DETERMINISTIC]
    budget = [int(word.split("=")[1]) for word in overrides if word.startswith("training.total_tokens=")][-1]
    overrides.append(f"training.total_tokens={budget // 2}")  # two of the four epochs
    code, moments = run([*overrides, "run.name=whole"])
    assert code == 0 and moments > 20
    folder, starts, k, before = tmp_path / "runs" / "micro", 1, 0, set[str]()
    while run(overrides, stop_at=k)[0] == 75:
        k, before = (k + 1 if states(folder) == before else 0), states(folder)
        starts += 1
    assert starts >= moments
    assert_equal_runs(folder, tmp_path / "runs" / "whole")


def test_a_stop_inside_an_accumulated_update_keeps_its_gradients(micro_cache: Path, tmp_path: Path) -> None:
    overrides = overrides_of([*SEPARATE, *ACCUMULATED], micro_cache, tmp_path / "runs")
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


def longer(topology: list[str], cache: Path, runs: Path) -> list[str]:
    return [*packed_overrides(cache, runs, topology), *LONGER, "training.total_tokens=7680"]


@pytest.mark.slow
def test_kills_at_random_moments_lose_nothing(micro_cache: Path, tmp_path: Path) -> None:
    """With one topology; that states hold all of the others, too, the stops above show."""
    folder = tmp_path / "runs" / "micro"
    overrides = [*longer([*GOSSIP, *ADAPTIVE], micro_cache, tmp_path / "runs"), *DETERMINISTIC]
    assert run([*overrides, "run.name=whole"])[0] == 0
    chance, deaths = random.Random(7), 0
    with ForkServer(overrides) as server:
        while deaths < 10:
            before = states(folder)
            pid = server.fork()
            if deaths % 4:  # else it dies while it starts
                wait_until(lambda before=before, pid=pid: states(folder) != before or has_ended(pid))
            time.sleep(chance.uniform(0, 0.2))
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            if server.wait() == 0:  # it was done before the signal came: once more from the start
                assert_equal_runs(folder, tmp_path / "runs" / "whole")
                folder.rename(folder.with_name(f"done-{len(list(folder.parent.iterdir()))}"))
                continue
            deaths += 1
        server.fork()
        assert server.wait() == 0
    assert_equal_runs(folder, tmp_path / "runs" / "whole")
    starts = [path.read_text() for path in folder.parent.glob("*/lineage.jsonl")]
    assert sum(text.count('"resumed_from": "rescue/') for text in starts) >= 4


def states(folder: Path) -> set[str]:
    """From where a run could go on; one that gets on has others."""
    return {path.name for path in (*folder.glob("rescue/*.pt"), *folder.glob("final.pt"))}


def wait_until(is_so: Callable[[], bool]) -> None:
    while not is_so():
        time.sleep(0.002)


@pytest.mark.parametrize("scheme", ["awc", pytest.param("atc", marks=pytest.mark.slow)])
def test_a_signal_in_packed_training_saves_and_the_same_command_goes_on(
    scheme: str, micro_cache: Path, tmp_path: Path, start: Start
) -> None:
    topology = [f"topology=packed4_{scheme}", *ADAPTIVE]
    overrides = [*longer(topology, micro_cache, tmp_path / "runs"), *DETERMINISTIC]
    assert run([*overrides, "run.name=whole"])[0] == 0
    folder = tmp_path / "runs" / "micro"
    process = start(*overrides, pauses_at=folder / "best.json")
    process.until_paused()
    process.send_signal(signal.SIGTERM)
    assert process.wait() == 75
    assert run(overrides)[0] == 0
    assert_equal_runs(folder, tmp_path / "runs" / "whole")


# --- what is not continued --------------------------------------------------------------------------------------------

OTHERS = {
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
    "a worker's own lr": (["optim.lr=[0.008,0.008,0.008,0.004]"], "optim.lr: 0.008 → "),
}


@pytest.mark.parametrize("other", OTHERS)
def test_a_packed_run_is_not_continued_with_another_recipe(
    other: str, micro_cache: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides = packed_overrides(micro_cache, tmp_path / "runs", [*GOSSIP, "optim.lr=0.008"])
    assert run(overrides, stop_at=9)[0] == 75
    before = files(tmp_path / "runs" / "micro")
    changes, told = OTHERS[other]
    if other == "one model":
        overrides = [word for word in overrides if not word.startswith("topology")]
    assert train_main([*overrides, *changes]) == 2
    said = capsys.readouterr().err
    assert told in said and "another recipe" in said and "Traceback" not in said, said
    assert files(tmp_path / "runs" / "micro") == before


def files(folder: Path) -> dict[str, bytes]:
    """Everything in a run folder but its lock, which tells who looked last."""
    return {str(p): p.read_bytes() for p in folder.rglob("*") if p.is_file() and p.name != ".lock"}


def test_resume_of_the_command_line_goes_on_with_a_packed_run_and_refuses_another_topology(
    micro_cache: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides, folder = packed_overrides(micro_cache, tmp_path / "runs", GOSSIP), tmp_path / "runs" / "micro"
    assert run([*overrides, "run.name=whole"])[0] == 0
    assert run(overrides, stop_at=9)[0] == 75
    assert main(["train", "--resume", str(folder), "topology.scheme=atc"]) == 2
    assert "topology.scheme: awc → atc" in capsys.readouterr().err
    assert main(["train", "--resume", str(folder)]) == 0
    assert_equal_runs(folder, tmp_path / "runs" / "whole")
    assert rows(folder, "train")[-1]["update"] == 20
