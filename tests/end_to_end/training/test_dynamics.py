"""Recording dynamics does not change training, and stops do not change the recorded rows and files."""

import json
import re
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from llama_c4.config.errors import ConfigError
from llama_c4.dynamics.probe_sets import load_probe_set
from llama_c4.dynamics.recording.files import DynamicsFiles
from llama_c4.results.report.html import write_report
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.storage.metrics.records import from_line
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records
from tests.end_to_end.training.recorded_dynamics import EVERYTHING, measured, without_times
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

SHORT = ["training.total_tokens=336", "training.epoch_tokens=280", "evaluation.full_at_end=false"]
WHOLE_SET = [
    *("trainer=full_batch", "training.total_updates=null", "training.epoch_updates=null", "data.fixed_tokens=112"),
    *(*SHORT, "training.batch_tokens=112", "training.epoch_tokens=224"),
]
SMALL_BATCHES = [*SHORT, "data.fixed_tokens=320"]
SHARPNESS = [
    "training.total_tokens=224",
    "dynamics.sharpness=1",
    "dynamics.probe_sequences=2",
    "dynamics.probe_batch_size=1",
]


def run(overrides: list[str], *, stop_at: int | None = None) -> int:
    return run_training(compose_config([*overrides, "logging.progress=off"]), stop=StopAt(stop_at))


def read_log(run_dir: Path) -> str:
    return (run_dir / "run.log").read_text()


@release_after_first_case
@pytest.mark.parametrize("batch", [WHOLE_SET, SMALL_BATCHES], ids=["full batch", "small batches"])
def test_statistics_do_not_change_training_and_survive_stops(
    batch: list[str], micro: list[str], tmp_path: Path
) -> None:
    runs = tmp_path / "runs"
    assert run([*micro, *batch, "run.name=plain"]) == 0
    assert run([*micro, *batch, *EVERYTHING, "run.name=whole"]) == 0
    assert_same(final_parts(runs / "whole"), final_parts(runs / "plain"))
    assert without_times(runs / "whole") == records(runs / "plain")

    attempts = 0
    while run([*micro, *batch, *EVERYTHING], stop_at=9) == 75:
        attempts += 1
    assert attempts >= 3
    assert_same(final_parts(runs / "micro"), final_parts(runs / "plain"))
    actual, expected = measured(runs / "micro"), measured(runs / "whole")
    assert actual.keys() == expected.keys()
    assert [name for name in actual if actual[name] != expected[name]] == []
    assert "scalars.jsonl" not in read_log(runs / "micro"), "no warning about missing rows"


@pytest.mark.release
def test_eigenvalue_search_resumes_across_short_attempts(micro: list[str], tmp_path: Path) -> None:
    """The search polls for a stop before each HVP, and a resumed run continues it."""
    runs = tmp_path / "runs"
    assert run([*micro, *WHOLE_SET, *SHARPNESS, "run.name=whole"]) == 0
    assert run([*micro, *WHOLE_SET, *SHARPNESS], stop_at=20) == 75
    assert not (runs / "micro" / "dynamics" / "scalars.jsonl").exists()
    attempts = 1
    while run([*micro, *WHOLE_SET, *SHARPNESS], stop_at=28) == 75:
        attempts += 1
        assert attempts < 12
    assert attempts > 2
    assert measured(runs / "micro") == measured(runs / "whole")
    assert run([*micro, *WHOLE_SET, *SHARPNESS, "dynamics.sharpness=null", "run.name=plain"]) == 0
    assert_same(final_parts(runs / "micro"), final_parts(runs / "plain"))


def test_rows_without_a_checkpoint_are_set_aside_even_with_dynamics_off(micro: list[str], tmp_path: Path) -> None:
    assert run([*micro, *WHOLE_SET, "dynamics=basic"], stop_at=9) == 75
    for state in (tmp_path / "runs" / "micro" / "rescue").glob("*.pt"):
        state.unlink()
    assert (rows := (tmp_path / "runs/micro/dynamics/scalars.jsonl").read_bytes())
    assert run([*micro, *WHOLE_SET, "dynamics=off"]) == 0
    assert not measured(tmp_path / "runs" / "micro")
    assert (tmp_path / "runs/micro/dynamics.old-1/scalars.jsonl").read_bytes() == rows


def test_dynamics_can_be_toggled_between_attempts(micro: list[str], tmp_path: Path) -> None:
    assert run([*micro, *WHOLE_SET, "run.name=plain"]) == 0
    plain = tmp_path / "runs" / "plain" / "final.pt"
    assert "observer.recorder" not in torch.load(plain, weights_only=True)["parts"], "nothing is measured"
    for dynamics in ("basic", "off"):
        assert run([*micro, *WHOLE_SET, f"dynamics={dynamics}"], stop_at=6) == 75
    assert run([*micro, *WHOLE_SET, "dynamics=basic"]) == 0
    assert_same(final_parts(tmp_path / "runs" / "micro"), final_parts(plain.parent))


@pytest.mark.usefixtures("blank_figures")
def test_deleted_measurements_are_reported_on_resume_and_in_the_report(micro: list[str], tmp_path: Path) -> None:
    overrides, folder = [*micro, *WHOLE_SET, "dynamics.norms=1"], tmp_path / "runs" / "micro"
    assert run(overrides, stop_at=9) == 75
    shutil.rmtree(folder / "dynamics")
    assert run(overrides) == 0
    assert len(re.findall(r"dynamics/scalars\.jsonl.*update 1\b.*\b0 of 1\b", read_log(folder))) == 1
    write_report([folder], tmp_path / "page.html")
    assert re.search(r"scalars\.jsonl[^<]*\b2 of 3\b", (tmp_path / "page.html").read_text())


def test_files_without_omits_the_named_parameters(micro: list[str], tmp_path: Path) -> None:
    overrides = [*micro, *WHOLE_SET, "dynamics.updates=1"]
    with pytest.raises(ConfigError, match=r"dynamics.files_without=value_embeds.*embedding.weight"):
        run([*overrides, "dynamics.files_without=[value_embeds]"])
    assert run([*overrides, "dynamics.files_without=[embedding.weight]"]) == 0
    actual = load_file(tmp_path / "runs" / "micro" / "updates" / "update_00000002.safetensors")
    assert "embedding.weight" not in actual and "norm.weight" in actual


def test_full_batch_gradient_noise_comes_from_its_micro_batches(micro: list[str], tmp_path: Path) -> None:
    assert run([*micro, *WHOLE_SET, "dynamics.noise=1", "dynamics.norms=1"]) == 0
    folder = tmp_path / "runs" / "micro"
    rows = [from_line(line) for line in (folder / "dynamics" / "scalars.jsonl").read_bytes().splitlines()]
    assert [row["update"] for row in rows] == [1, 2, 3]
    with np.load(folder / "dynamics" / "arrays" / "update_00000003.npz") as arrays:
        targets, squares = arrays["micro/targets"], arrays["micro/squared_norm"].sum(axis=1)
        assert targets.tolist() == [48, 48, 16]  # 7 blocks in micro-batches of 3
        assert (targets * arrays["micro/loss"]).sum() / 112 == pytest.approx(rows[2]["loss"], rel=1e-6)
    trace = (targets * (squares - rows[2]["norm/grad"] ** 2)).sum() / 2
    assert rows[2]["gns/trace"] == pytest.approx(trace, rel=1e-5)
    assert rows[2]["gns/b_simple_of_set"] == pytest.approx(trace / rows[2]["norm/grad"] ** 2, rel=1e-5)
    assert {"gns/anti_aligned", "secant/stability_ratio"} <= rows[1].keys() - rows[0].keys()
    (path,) = (folder / "dynamics").glob("probe_set_*.safetensors")
    probe_set = load_probe_set(path)
    assert {row["probe_set"] for row in rows} == {f"{probe_set.name}:{path.stem.removeprefix('probe_set_')}"}
    units = json.loads((folder / "dynamics" / "units.json").read_text())
    unit = {key: units[max(filter(key.startswith, units), key=len)] for key in rows[1] if "/" in key}
    assert (units["loss"], unit["gns/b_simple"], unit["norm/grad"]) == ("nats/target", "targets", "nats/target")


def test_crash_right_after_a_row_does_not_duplicate_it(
    micro: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The row is on disk, but no checkpoint includes it yet."""
    overrides = [*micro, *WHOLE_SET, "dynamics.norms=1", "dynamics.noise=1", "training.rescue.every_minutes=0"]
    add_row = DynamicsFiles.add_row

    def die_after(self: DynamicsFiles, record: Any) -> None:
        add_row(self, record)
        if record["update"] == 2:
            raise KeyboardInterrupt

    assert run([*overrides, "run.name=whole"]) == 0
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(DynamicsFiles, "add_row", die_after)
        run(overrides)
    assert measured(tmp_path / "runs" / "micro")["dynamics/scalars.jsonl"].count(b"\n") == 2
    assert run(overrides) == 0
    assert measured(tmp_path / "runs" / "micro") == measured(tmp_path / "runs" / "whole")
