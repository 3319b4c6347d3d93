"""Packed runs under other runtime settings: compiled, deterministic, logged to W&B and with a progress bar."""

import io
import json
import math
import re
from pathlib import Path
from typing import Any

import pytest
import torch

from llama_c4.commands.train import train_main
from llama_c4.storage.checkpoint.weights import load_weights
from llama_c4.storage.metrics.console import render_bar
from llama_c4.storage.metrics.records import from_line
from llama_c4.training_plan import TrainingPlan
from tests.compiler import needs_compiler
from tests.end_to_end.packed.runs import GOSSIP, IDENTITY, SEPARATE, packed_overrides, result, rows, run
from tests.storage.metrics.wandb.files import whole_piece

pytestmark = pytest.mark.slow

SEPARATE_4 = [*IDENTITY, "topology.num_workers=4", "topology.streams=separate", "runtime.seed=[42,5,42,7]"]


@needs_compiler
@pytest.mark.release
@pytest.mark.parametrize("topology", [GOSSIP, SEPARATE_4])  # four workers each: the kernels are compiled once
def test_compiled_run_matches_eager_run(topology: list[str], micro_cache: Path, tmp_path: Path) -> None:
    torch._dynamo.reset()
    overrides = packed_overrides(micro_cache, tmp_path / "runs", topology)
    assert run([*overrides, "run.name=eager"])[0] == 0
    assert run([*overrides, "run.name=compiled", "runtime.compile=true"])[0] == 0
    eager, compiled = (tmp_path / "runs" / name for name in ("eager", "compiled"))
    for kind in ("train", "validation", "final_validation"):
        losses = [row["loss"] for row in rows(eager, kind)]
        assert [row["loss"] for row in rows(compiled, kind)] == pytest.approx(losses, rel=1e-4)
    # Adam turns rounding noise in a near-zero gradient into a full step, so single weights may differ by a few steps.
    for name, expected in load_weights(eager).weights.items():
        torch.testing.assert_close(load_weights(compiled).weights[name], expected, rtol=0, atol=5e-3)
    assert run([*overrides, "run.name=both", "runtime.compile=true"], stop_at=9)[0] == 75
    assert run([*overrides, "run.name=both"])[0] == 0  # a compiled run can resume in eager mode
    assert result(tmp_path / "runs" / "both")["loss"] == pytest.approx(result(eager)["loss"], rel=1e-4)


MACHINES = {
    "two threads, no prefetch": (["runtime.threads=2", "data.prefetch=false"], 1e-5),
    "one batched matmul for all workers": (["runtime.batch_workers=true"], 1e-5),
    "chunked loss": (["runtime.loss=chunked"], 1e-5),
    "reference attention": (["runtime.attention=reference"], 1e-5),
    "math attention": (["runtime.attention=math"], 1e-5),
    "foreach": (["runtime.optimizer_kernel=foreach"], 1e-5),
    "plain": (["runtime.optimizer_kernel=plain"], 1e-5),
    "bfloat16": (["runtime.precision=bfloat16"], 2e-3),
}


@pytest.fixture(scope="module")
def baseline(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A finished gossip run with the default runtime settings."""
    runs = tmp_path_factory.mktemp("baseline")
    assert run(packed_overrides(micro_cache, runs, GOSSIP, epochs=2))[0] == 0
    return runs / "micro"


@pytest.mark.release
@pytest.mark.parametrize("machine", MACHINES)
def test_runtime_settings_change_only_rounding(machine: str, baseline: Path, micro_cache: Path, tmp_path: Path) -> None:
    changes, rel = MACHINES[machine]
    assert run([*packed_overrides(micro_cache, tmp_path, GOSSIP, epochs=2), *changes])[0] == 0
    for kind in ("train", "validation", "final_validation"):
        expected, actual = ([row["loss"] for row in rows(folder, kind)] for folder in (baseline, tmp_path / "micro"))
        assert actual == pytest.approx(expected, rel=rel)
    stored = load_weights(tmp_path / "micro")
    assert {tensor.dtype for tensor in stored.weights.values()} == {torch.float32}


@pytest.mark.parametrize("topology", [[*IDENTITY, "topology.num_workers=3"], SEPARATE])
def test_independent_workers_resume_with_another_micro_batch_size(
    topology: list[str], micro_cache: Path, tmp_path: Path
) -> None:
    overrides = [*packed_overrides(micro_cache, tmp_path / "runs", topology, epochs=2), "training.batch_tokens=64"]
    assert run([*overrides, "run.name=whole"])[0] == 0
    assert run([*overrides, "training.micro_batch_size=3"], stop_at=4)[0] == 75  # inside the second update
    assert run([*overrides, "training.micro_batch_size=1"])[0] == 0
    losses, others = ([r["loss"] for r in rows(tmp_path / "runs" / name, "train")] for name in ("whole", "micro"))
    assert others == pytest.approx(losses, rel=1e-5)


def merge_update_rows(piece: dict[str, Any], update: int) -> dict[str, Any]:
    """Merge the W&B rows of one update. Each record is logged at a separate step."""
    return {key: v for row in piece["rows"].values() if row["global_step"] == update for key, v in row.items()}


def test_wandb_receives_every_metric(micro_cache: Path, tmp_path: Path) -> None:
    pytest.importorskip("wandb")
    overrides = [*packed_overrides(micro_cache, tmp_path / "runs", GOSSIP), "evaluation.per_worker=true"]
    assert train_main([*overrides, "logging.wandb.mode=offline"]) == 0
    folder = tmp_path / "runs" / "micro"
    piece = whole_piece(folder)
    assert piece["exit"] == 0
    last = merge_update_rows(piece, 20)
    for kind in ("train", "validation", "consensus"):
        (record,) = (row for row in rows(folder, kind) if row["update"] == 20)
        for field, value in record.items():
            if type(value) in (int, float) and field != "update":
                assert last[f"{kind}/{field}"] == value, (kind, field)
    assert {"train/worker_003_loss", "train/mixing_gamma", "consensus/consensus_distance/norm.weight"} <= set(last)


@pytest.mark.release
def test_wandb_accepts_a_diverged_worker(micro_cache: Path, tmp_path: Path) -> None:
    pytest.importorskip("wandb")
    diverging = [
        "optim.lr=[0.004,3e18]",
        "optim.grad_clip=null",
        "lr_schedule.warmup_steps=0",
        "topology.num_workers=2",
    ]
    overrides = packed_overrides(micro_cache, tmp_path / "runs", [*IDENTITY, *diverging[3:]])
    assert train_main([*overrides, *diverging[:3], "logging.wandb.mode=offline"]) == 0
    piece = whole_piece(tmp_path / "runs" / "micro")
    assert piece["exit"] == 0 and len(piece["rows"]) >= 10
    assert math.isfinite(merge_update_rows(piece, 20)["train/loss"])


def test_progress_bar_and_log_show_the_loss_of_active_workers(micro_cache: Path, tmp_path: Path) -> None:
    diverging = ["optim.lr=[0.004,3e18,0.004]", "optim.grad_clip=null", "lr_schedule.warmup_steps=0"]
    overrides = packed_overrides(micro_cache, tmp_path / "runs", [*IDENTITY, "topology.num_workers=3"])
    assert train_main([*overrides, *diverging]) == 0
    folder = tmp_path / "runs" / "micro"
    parsed: list[dict[str, Any]] = [from_line(line) for line in (folder / "metrics.jsonl").read_bytes().splitlines()]
    train, validation = ([row for row in parsed if row["kind"] == kind][-1] for kind in ("train", "validation"))
    assert math.isnan(train["worker_001_loss"])
    line = render_bar(
        width=160,
        targets=576,
        plan=TrainingPlan(16, batch_sequences=2, boundaries=(9, 18, 27, 36)),
        train=train,
        validation=validation,
        phase="training",
        seconds_left=0.0,
    ).plain
    mean = (train["worker_000_loss"] + train["worker_002_loss"]) / 2
    assert f"loss {mean:.4f}" in line and f"validation {validation['loss']:.4f}" in line and "nan" not in line
    log = (folder / "run.log").read_text()
    assert f"loss {mean:.4f}" in log
    assert [entry for entry in log.splitlines() if "loss nan" in entry and "diverged" not in entry] == []
    assert re.search(r"3 workers .*3,632 parameters", log) and re.search(r"worker 1 .*diverged", log)


@pytest.mark.parametrize("topology", [GOSSIP, SEPARATE])
def test_progress_bar_is_drawn_on_a_terminal(
    topology: list[str], micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    monkeypatch.setattr("sys.stdout", screen := Terminal())
    overrides = [*packed_overrides(micro_cache, tmp_path / "runs", topology, epochs=1), "logging.progress=bar"]
    assert train_main(overrides) == 0
    loss = result(tmp_path / "runs" / "micro")["loss"]
    assert "100.0%" in screen.getvalue() and f"{loss:.4f}" in screen.getvalue()
    assert json.loads((tmp_path / "runs" / "micro" / "status.json").read_text())["state"] == "finished"
