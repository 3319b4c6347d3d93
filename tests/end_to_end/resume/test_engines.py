"""Every training engine resumes bit for bit after SIGKILL. These cases belong in the fast suite."""

import json
import signal

import pytest

from llama_c4.commands.train import train_main
from tests.end_to_end.runs import assert_same, final_parts, records

ENGINES = {
    "sync": [],
    "packed": ["topology=packed4_awc", "training.total_tokens=1024", "training.epoch_tokens=512"],
    "full_batch": [
        *("trainer=full_batch", "data.fixed_tokens=128", "dynamics=off"),
        *("training.total_tokens=null", "training.total_updates=6"),
        *("training.epoch_tokens=null", "training.epoch_updates=3"),
    ],
}


@pytest.mark.parametrize("engine", ENGINES)
def test_killed_run_resumes_bitwise(engine, micro, start, tmp_path):
    overrides = [*micro, *ENGINES[engine], "training.micro_batch_size=2", "logging.progress=off"]
    folder, reference = tmp_path / "runs" / "micro", tmp_path / "runs" / "reference"
    assert train_main([*overrides, "run.name=reference"]) == 0

    checkpoint = "rescue/update-00000002"
    process = start(*overrides, "training.rescue.every_minutes=0", pauses_at=folder / f"{checkpoint}*")
    process.wait_until_paused()
    process.send_signal(signal.SIGKILL)
    assert process.wait() == -signal.SIGKILL

    assert train_main(overrides) == 0
    last_attempt = json.loads((folder / "lineage.jsonl").read_text().splitlines()[-1])
    assert last_attempt["resumed_from"].startswith(checkpoint)
    assert_same(final_parts(folder), final_parts(reference))
    assert records(folder) == records(reference)
