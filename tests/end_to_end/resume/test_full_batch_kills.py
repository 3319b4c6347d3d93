"""A full-batch run survives 106 kills at random moments, the number of preemptions of the published run."""

import json
import subprocess
from pathlib import Path

import numpy as np
import pytest

from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.end_to_end.training.recorded_dynamics import FOLDERS, measured, without_times

KILLS, UPDATES, MICRO_BATCHES = 106, 48, 12
RUN = [
    *("trainer=full_batch", "data.fixed_tokens=560", "training.batch_tokens=560"),
    *("training.total_tokens=null", f"training.total_updates={UPDATES}"),
    *("training.epoch_tokens=null", f"training.epoch_updates={UPDATES // 4}"),
    *("dynamics.norms=3", "dynamics.token_losses=10", "dynamics.gradients=10", "dynamics.updates=10"),
    *("logging.log_every=1", "logging.progress=off", "training.rescue.every_minutes=0"),
]


@pytest.mark.release
def test_run_killed_106_times_is_bit_identical_and_repeats_no_record(
    micro: list[str], tmp_path: Path, warm_python: Path
) -> None:
    """Kills hit startup, gradient accumulation, optimizer steps, and writes of checkpoints, records and files."""
    command = [warm_python, "-u", "-m", "tests.end_to_end.killed_runs", str(KILLS), *micro, *RUN]
    subprocess.run(command, cwd=ROOT, env=quiet_environment(), check=True)
    folder, reference = tmp_path / "runs" / "micro", tmp_path / "runs" / "whole"
    attempts = [json.loads(line) for line in (folder / "lineage.jsonl").read_text().splitlines()]
    assert len({attempt["resumed_from"] for attempt in attempts}) > KILLS / 3  # it made progress between kills
    assert_same(final_parts(folder), final_parts(reference))
    assert without_times(folder) == without_times(reference)
    actual, expected = measured(folder), measured(reference)
    assert actual.keys() == expected.keys() and {name.split("/")[0] for name in actual} == set(FOLDERS)
    assert [name for name in actual if actual[name] != expected[name]] == []
    assert [row["update"] for row in records(folder) if row["kind"] == "train"] == list(range(1, UPDATES + 1))
    names = [f"update_{number:08d}.npz" for number in range(1, UPDATES + 1)]
    assert sorted(path.name for path in (folder / "micro_batches").iterdir()) == names
    for name in names:
        with (
            np.load(folder / "micro_batches" / name) as sums,
            np.load(reference / "micro_batches" / name) as reference_sums,
        ):
            assert len(sums["loss_sum"]) == MICRO_BATCHES and sums["num_targets"].sum() == 560
            assert all(np.array_equal(sums[key], reference_sums[key]) for key in reference_sums)
