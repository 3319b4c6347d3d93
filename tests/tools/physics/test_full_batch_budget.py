"""Full-batch update predictions, on synthetic runs that follow a known curve."""

import json
import sys
from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.results.runs.final_losses import group_by_recipe
from llama_c4.results.runs.run_summary import scan
from llama_c4.tools.physics.full_batch_budget import find_fastest_recipes, fit, main

S_MIN, B_NOISE, LOSS = 20.0, 3000.0, 5.0
SIZES = (500, 2000, 8000)


def write_run(folder: Path, *, batch: int, lr: float, seed: int, slowness: float, fixed: int | None = None) -> None:
    """Write a run whose loss falls linearly from 8 and reaches 5 after slowness · S(B) updates.

    Seeds 0 and 1 are offset symmetrically around that line.
    """
    run_dir = folder / f"{batch}-{lr}-{seed}-{fixed}"
    run_dir.mkdir(parents=True)
    settings = {"data": {"fixed_tokens": fixed}, "optim": {"lr": lr}, "runtime": {"seed": seed}}
    (run_dir / "config.yaml").write_text(json.dumps({**settings, "training": {"batch_tokens": batch}}))
    updates = slowness * S_MIN * (1 + B_NOISE / batch)
    rows = [
        {"kind": "validation", "update": update, "loss": 8 - 3 * update / updates + (0.2 if seed else -0.2)}
        for update in range(7, 300, 7)
    ]
    (run_dir / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


@pytest.fixture
def runs(tmp_path: Path) -> Path:
    for batch in SIZES:
        for lr, slowness in ((0.001, 1.5), (0.002, 1.0)):
            for seed in (0, 1):
                write_run(tmp_path, batch=batch, lr=lr, seed=seed, slowness=slowness)
    write_run(tmp_path, batch=8000, lr=0.002, seed=0, slowness=0.1, fixed=8000)  # memorizes its fixed set
    return tmp_path


def test_fit_recovers_the_true_curve(runs: Path) -> None:
    best = find_fastest_recipes(group_by_recipe(scan(runs)), LOSS)
    assert {size: recipe.runs[0].lr for size, (_, recipe) in best.items()} == dict.fromkeys(SIZES, 0.002)
    law = fit({size: updates for size, (updates, _) in best.items()})
    assert (law.s_min, law.b_noise) == pytest.approx((S_MIN, B_NOISE), rel=1e-9)
    assert law.residual < 1e-9
    assert law.updates(30_000) == pytest.approx(22.0)


def test_the_residual_is_the_relative_error_of_the_fit() -> None:
    updates = {1: 21.0, 2: 12.0, 4: 6.0, 8: 4.0}
    law = fit(updates)
    errors = [law.updates(size) / count - 1 for size, count in updates.items()]
    assert law.residual == pytest.approx((sum(e * e for e in errors) / 4) ** 0.5) and law.residual > 0.01


@pytest.mark.parametrize(
    ("loss", "message"),
    [
        ("5", "30,000 tokens: 22.0"),
        ("1.5", "2 batch sizes"),
        ("-99", "0 batch"),
        ("7.9", "omitting the batch size"),
    ],
)
def test_command_prints_prediction_or_error(
    loss: str, message: str, runs: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["full_batch_budget", str(runs), f"--loss={loss}", "--fixed-tokens=30000"])
    if loss == "5":
        main()
    else:
        with pytest.raises(SystemExit, match="2"):
            main()
    output = capsys.readouterr()
    assert message in output.out + output.err


def test_increasing_update_counts_are_rejected() -> None:
    with pytest.raises(ConfigError, match="S_min"):
        fit({1000: 10.0, 2000: 20.0, 4000: 30.0})


def test_batch_that_the_evaluation_interval_limited_is_rejected(runs: Path) -> None:
    row = {"kind": "validation", "update": 1, "targets": 2048, "loss": 7.0}
    for path in runs.glob("8000-0.001-*/metrics.jsonl"):
        path.write_text(json.dumps(row) + "\n")
    with pytest.raises(ConfigError, match="batch_tokens=8000 to 2048"):
        find_fastest_recipes(group_by_recipe(scan(runs)), LOSS)
