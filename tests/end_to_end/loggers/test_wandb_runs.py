"""Whole runs with W&B beside them: one run there over all starts, and its troubles are none of training."""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.compose import compose_config
from llama_c4.metrics.wandb.sink import WandbSink, rebuild_wandb
from llama_c4.run.train import run_training
from tests.end_to_end.conftest import micro_overrides
from tests.end_to_end.runs import StopAt, records
from tests.launch.stages import wait_until
from tests.metrics.wandb.files import pieces
from tests.metrics.wandb.server import WandbServer
from tests.processes import children, command

pytest.importorskip("wandb")
OWN = ("global_step", "_step", "_runtime", "_timestamp")
"""What W&B itself has in every row."""


def words(cache: Path, runs: Path, *more: str) -> list[str]:
    return [*micro_overrides(cache, runs), "logging.log_every=1", "logging.progress=off", *more]


def numbers(rows: list[dict[str, Any]]) -> Counter[tuple[int, str]]:
    """How often each number of W&B's rows is there, by update and name."""
    return Counter((row["global_step"], key) for row in rows for key in row if key not in OWN)


def written(place: Path) -> Counter[tuple[int, str]]:
    """The numbers of a run's own records, but those of single layers."""
    rows = [*records(place), *map(json.loads, (place / "dynamics" / "scalars.jsonl").read_text().splitlines())]
    return Counter(
        (row["update"], f"{row['kind']}/{key}")
        for row in rows
        for key, value in row.items()
        if isinstance(value, (int, float)) and key != "update" and key.count("/") < 2
    )


@pytest.mark.parametrize("mode", ["online", pytest.param("offline", marks=pytest.mark.slow)])
def test_a_run_that_was_stopped_everywhere_has_every_number_once_at_rising_steps(
    micro_cache: Path, tmp_path: Path, wandb_server: WandbServer, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    monkeypatch.setitem(WandbSink.__init__.__kwdefaults__, "close_seconds", 600.0)
    more = (f"logging.wandb.mode={mode}", "logging.wandb.entity=lab", "dynamics.norms=1")
    config = compose_config(words(micro_cache, tmp_path, *more))
    place, ends = tmp_path / "micro", []
    for k in (8, 14, 80, None):
        if k == 80:  # what this start does is lost to a kill, but not at W&B
            shutil.copytree(place, tmp_path / "before")
            assert run_training(config, stop=StopAt(30)) == 75
            shutil.rmtree(place)
            (tmp_path / "before").rename(place)
        ends.append((run_training(config, stop=StopAt(k)), records(place)[-1]["kind"], records(place)[-1]["update"]))
    # In training, in a validation, in the last one.
    assert ends == [(75, "train", 2), (75, "train", 5), (75, "validation", 20), (0, "dynamics_time", 20)]
    if mode == "online":
        ((run, rows),) = wandb_server.rows.items()
        assert rebuild_wandb(place, mode="online") == f"{run}-rebuilt"
        assert [numbers([row]) for row in wandb_server.rows[f"{run}-rebuilt"]] == [numbers([row]) for row in rows]
        assert json.loads(wandb_server.summaries[run])["final_validation/loss"] == records(place)[-2]["loss"]
    else:
        wait_until(lambda: [piece["exit"] is not None for piece in pieces(place)] == [True] * 4)
        found = pieces(place)
        assert len({piece["run"]["run_id"] for piece in found}) == 1
        rows = [row for piece in found for row in piece["rows"].values()]
    steps = [row["_step"] for row in rows]
    assert steps == sorted(set(steps)) and set(numbers(rows).values()) == {1}
    assert written(place).keys() <= numbers(rows).keys()


def speakers() -> set[int]:
    """Our processes that speak to W&B."""
    return {pid for pid in children(os.getpid()) if b"wandb_process" in command(pid)}


class KillsWandb(StopAt):
    """Kills the process that speaks to W&B at the k-th question whether to stop, and never wants to stop."""

    def __init__(self, k: int) -> None:
        super().__init__(k)
        self.others = speakers()  # of runs before this one: they may take a minute to end

    @property
    def requested(self) -> bool:
        self.asked += 1
        if self.asked == self.k:
            (mine,) = speakers() - self.others
            os.kill(mine, signal.SIGKILL)
        return False


def test_training_goes_on_when_the_process_of_wandb_is_killed(micro_cache: Path, tmp_path: Path) -> None:
    with_wandb = compose_config(words(micro_cache, tmp_path / "with", "logging.wandb.mode=offline"))
    assert run_training(with_wandb, stop=KillsWandb(20)) == 0
    assert run_training(compose_config(words(micro_cache, tmp_path / "without"))) == 0
    assert records(tmp_path / "with" / "micro") == records(tmp_path / "without" / "micro")
    assert "W&B is left out from here on: its process" in (tmp_path / "with" / "micro" / "run.log").read_text()
