"""A process that receives a signal loses only the work since its last recovery checkpoint."""

import contextlib
import json
import os
import random
import shutil
import signal
import time
from pathlib import Path

import pytest

from llama_c4.commands.train import train_main
from tests.command_line import Start
from tests.end_to_end.resume.fork_server import ForkServer
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.micro_run import micro_overrides

pytestmark = pytest.mark.slow

LONGER = ["training.total_tokens=8000", "training.rescue.every_minutes=0.001", "logging.progress=off"]
SAVE_ALWAYS = "training.rescue.every_minutes=0"


@pytest.fixture(scope="module")
def uninterrupted(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    runs = tmp_path_factory.mktemp("uninterrupted")
    assert train_main([*micro_overrides(micro_cache, runs), "logging.progress=off"]) == 0
    return runs / "micro"


def test_repeatedly_killed_run_resumes_from_its_latest_checkpoint(
    micro: list[str], uninterrupted: Path, tmp_path: Path, start: Start
) -> None:
    folder = tmp_path / "runs" / "micro"
    checkpoints = [f"rescue/update-{update:08d}" for update in (3, 10, 17)]
    for checkpoint in checkpoints:
        process = start(*micro, SAVE_ALWAYS, pauses_at=folder / f"{checkpoint}*")
        process.wait_until_paused()
        process.send_signal(signal.SIGKILL)
        assert process.wait() == -signal.SIGKILL
    assert train_main(micro) == 0
    assert_same(final_parts(folder), final_parts(uninterrupted))
    assert records(folder) == records(uninterrupted)
    first, *resumed = (json.loads(line)["resumed_from"] for line in (folder / "lineage.jsonl").read_text().splitlines())
    assert first is None and [path[: len(checkpoints[0])] for path in resumed] == checkpoints


@pytest.mark.release
def test_kills_at_random_moments_lose_nothing(micro: list[str], tmp_path: Path, start: Start) -> None:
    """A fork server avoids the import time, so the kills hit the run itself."""
    rng = random.Random(42)
    folder, reference = tmp_path / "runs" / "micro", tmp_path / "runs" / "reference"
    assert train_main([*micro, *LONGER, "run.name=reference"]) == 0
    kills, latest = 0, 0
    with ForkServer([*micro, *LONGER]) as server:
        while kills < 50:
            pid = server.fork()
            time.sleep(rng.uniform(0.05, 0.6))
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            if server.wait() == 0:  # the run finished before the signal; start a new run
                assert_same(final_parts(folder), final_parts(reference))
                shutil.rmtree(folder)
                latest = 0
                continue
            kills += 1
            updates = [int(p.stem.split("-")[1]) for p in folder.glob("rescue/update-*.pt")]
            assert max(updates, default=latest) >= latest  # saved progress is never lost
            latest = max(updates, default=latest)
    process = start(*micro, *LONGER)
    assert process.wait() == 0 or "finished" in (folder / "status.json").read_text()
    assert_same(final_parts(folder), final_parts(reference))
    assert records(folder) == records(reference)


@pytest.mark.parametrize(("name", "code"), [("SIGTERM", 75), ("SIGUSR2", 75), ("SIGINT", 130)])
def test_signal_during_training_saves_a_checkpoint_and_the_run_resumes(
    name: str, code: int, micro: list[str], uninterrupted: Path, tmp_path: Path, start: Start
) -> None:
    folder = tmp_path / "runs" / "micro"
    process = start(*micro, SAVE_ALWAYS, pauses_at=folder / "rescue" / "update-00000007*")
    process.wait_until_paused()
    process.send_signal(getattr(signal, name))
    process.send_signal(signal.SIGTERM if name == "SIGTERM" else 0)  # schedulers send SIGTERM twice
    assert process.wait() == code
    assert json.loads((folder / "status.json").read_text())["state"] == "interrupted"
    assert train_main(micro) == 0
    assert_same(final_parts(folder), final_parts(uninterrupted))
    assert records(folder) == records(uninterrupted)
    assert len((folder / "lineage.jsonl").read_text().splitlines()) == 2


def test_signal_interrupts_the_final_evaluation(micro: list[str], tmp_path: Path, start: Start) -> None:
    folder, overrides = tmp_path / "runs" / "micro", [*micro, "training.total_tokens=560"]
    process = start(*overrides, "evaluation.batch_size=1", pauses_at=folder / "final.pt")
    process.wait_until_paused()
    process.send_signal(signal.SIGTERM)
    assert process.wait() == 75
    assert not (folder / "result.json").exists()  # written when the evaluation finishes
    assert train_main([*overrides, "evaluation.batch_size=64"]) == 0
    assert json.loads((folder / "result.json").read_text())["num_targets"] == 999


def test_concurrent_attempts_never_share_a_run_folder(micro: list[str], tmp_path: Path, start: Start) -> None:
    first, second = start(*micro, *LONGER), start(*micro, *LONGER)
    codes = sorted([first.wait(), second.wait()])
    assert codes == [0, 2]
    loser = first if first.returncode == 2 else second
    _, message = loser.output()
    assert "Traceback" not in message and str(tmp_path / "runs" / "micro") in message
