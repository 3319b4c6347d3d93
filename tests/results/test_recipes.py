"""The rows of `llama_c4.recipes`."""

import math
import subprocess
import sys
from pathlib import Path

import pytest

import llama_c4
from llama_c4.results.recipes import build_statistics_records
from llama_c4.results.runs.run_summary import scan
from tests.fake_runs import UPDATES, healthy, write_run


@pytest.fixture
def sweep(tmp_path: Path) -> Path:
    """Two recipes 0.001 apart with seeds 0.01 apart, and a third recipe with a diverged seed."""
    for lr in (0.002, 0.001):
        for seed in (1, 2):
            write_run(tmp_path, f"{lr}-{seed}", lr=lr, seed=seed, loss=lambda u, s=seed, r=lr: healthy(u) + s / 100 + r)
    write_run(tmp_path, "0.5-1", lr=0.5, seed=1)
    write_run(tmp_path, "0.5-2", lr=0.5, seed=2, loss=lambda update: math.nan)
    return tmp_path


@pytest.mark.slow
def test_row_has_settings_mean_and_interval(sweep: Path) -> None:
    best, second, diverged = llama_c4.recipes(sweep)
    assert [row["optim.lr"] for row in (best, second, diverged)] == [0.001, 0.002, 0.5]
    assert best["loss"] == pytest.approx(healthy(UPDATES) + 0.06 + 0.015 + 0.001)
    assert best["reach"] == pytest.approx(4.3027 * 0.0070711 / math.sqrt(2), rel=1e-4)
    assert second["behind"] == pytest.approx(0.001) and second["seeds"] == 2
    assert second["runs"] == [str(sweep / "0.002-1"), str(sweep / "0.002-2")]
    assert (diverged["loss"], diverged["diverged"], diverged["seeds"]) == (None, 1, 1)


def test_wandb_records_have_the_statistics_of_each_runs_recipe(sweep: Path) -> None:
    records = build_statistics_records(scan(sweep))
    assert {path.name for path in records} == {"0.001-1", "0.001-2", "0.002-1", "0.002-2"}
    assert records[sweep / "0.002-1"]["behind"] == pytest.approx(0.001)
    assert build_statistics_records(scan(sweep / "0.002-1")) == {}


@pytest.mark.slow
def test_recipes_does_not_import_torch(sweep: Path) -> None:
    code = f"import sys, llama_c4; llama_c4.recipes({str(sweep)!r}); print('torch' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "False\n"
