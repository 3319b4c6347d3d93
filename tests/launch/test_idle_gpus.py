"""A command that trains its runs one after another says once how to use the machine's other GPUs."""

from pathlib import Path

import pytest

from llama_c4.config.stored import to_yaml
from llama_c4.launch.idle_gpus import warn_of_idle_gpus
from llama_c4.launch.monitor import submit_and_wait
from llama_c4.launch.paths import make_folders, plan_file
from llama_c4.log import log_once
from llama_c4.run.compose import compose_config
from llama_c4.runtime.atomic_io import write_json
from tests.launch.job_arrays import make_array

HINT = "hydra/launcher=submitit_local"


@pytest.fixture(autouse=True)
def _four_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("llama_c4.launch.idle_gpus.list_visible_gpus", lambda: ["0", "1", "2", "3"])
    log_once.cache_clear()


@pytest.mark.parametrize(
    ("override", "num_runs", "num_hints"),
    [
        ("runtime.processes=2", 2, 1),
        ("runtime.processes=4", 2, 0),
        ("runtime.processes=1", 1, 0),
        ("runtime.device=cpu", 2, 0),
    ],
)
def test_the_hint_needs_runs_that_could_train_concurrently(
    override: str, num_runs: int, num_hints: int, capsys: pytest.CaptureFixture[str]
) -> None:
    configs = [compose_config([override])] * num_runs
    warn_of_idle_gpus(configs)
    warn_of_idle_gpus(configs)
    assert capsys.readouterr().err.count(HINT) == num_hints


@pytest.mark.slow
def test_jobs_in_this_process_give_the_hint(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    make_folders(tmp_path, "a")
    (tmp_path / "run.yaml").write_text(to_yaml(compose_config([])))
    write_json(plan_file(tmp_path, "a"), {"runs": [{"config": "run.yaml"}] * 2})
    submit_and_wait(tmp_path, [make_array("a", 2, "note")], launcher="debug")
    assert capsys.readouterr().err.count(HINT) == 1
