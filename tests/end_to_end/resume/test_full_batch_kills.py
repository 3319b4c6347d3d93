"""The published full-batch run survived 106 preemptions. So does this one, at moments that nobody chose."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.end_to_end.conftest import ROOT, quiet_environment
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.end_to_end.training.test_dynamics import FOLDERS, measured, without_times

KILLS, UPDATES, MICRO_BATCHES = 106, 100, 12
RUN = [
    *("trainer=full_batch", "data.fixed_tokens=560", "training.batch_tokens=560"),
    *("training.total_tokens=null", f"training.total_updates={UPDATES}"),
    *("training.epoch_tokens=null", "training.epoch_updates=25"),
    *("dynamics.norms=3", "dynamics.token_losses=10", "dynamics.gradients=10", "dynamics.updates=10"),
    *("logging.log_every=1", "logging.progress=off", "training.rescue.every_minutes=0"),
]


@pytest.mark.slow
def test_a_run_killed_106_times_ends_in_the_same_bits_with_every_row_once(micro: list[str], tmp_path: Path) -> None:
    """While it starts, between two micro-batches, in a step, in the middle of writing a state, a row or a file."""
    command = [sys.executable, "-m", "tests.end_to_end.killed_runs", str(KILLS), *micro, *RUN]
    subprocess.run(command, cwd=ROOT, env=quiet_environment(), check=True)
    folder, whole = tmp_path / "runs" / "micro", tmp_path / "runs" / "whole"
    starts = [json.loads(line) for line in (folder / "lineage.jsonl").read_text().splitlines()]
    assert len({start["resumed_from"] for start in starts}) > KILLS / 3  # it got on between the kills
    assert_same(final_parts(folder), final_parts(whole))
    assert without_times(folder) == without_times(whole)
    found, expected = measured(folder), measured(whole)
    assert found.keys() == expected.keys() and {name.split("/")[0] for name in found} == set(FOLDERS)
    assert [name for name in found if found[name] != expected[name]] == []
    assert [row["update"] for row in records(folder) if row["kind"] == "train"] == list(range(1, UPDATES + 1))
    names = [f"update_{number:08d}.npz" for number in range(1, UPDATES + 1)]
    assert sorted(path.name for path in (folder / "micro_batches").iterdir()) == names
    for name in names:
        with np.load(folder / "micro_batches" / name) as ours, np.load(whole / "micro_batches" / name) as theirs:
            assert len(ours["loss_sum"]) == MICRO_BATCHES and ours["num_targets"].sum() == 560
            assert all(np.array_equal(ours[key], theirs[key]) for key in theirs)
