"""Packed runs on other paths of the machine: compiled, deterministic, sent to W&B, and on the live line."""

from __future__ import annotations

import io
import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch

from llama_c4.checkpoint.weights import load_weights
from llama_c4.commands.train import train_main
from llama_c4.metrics.console import bar_line
from llama_c4.metrics.records import from_line
from llama_c4.training_plan import TrainingPlan
from tests.compiler import needs_compiler
from tests.end_to_end.packed.runs import GOSSIP, IDENTITY, SEPARATE, packed_overrides, result, rows, run
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.metrics.wandb.files import whole_piece

SEPARATE_4 = [*IDENTITY, "topology.num_workers=4", "topology.streams=separate", "runtime.seed=[42,5,42,7]"]


@needs_compiler
@pytest.mark.slow
@pytest.mark.parametrize("topology", [GOSSIP, SEPARATE_4])  # four workers each: the kernels are compiled once
def test_a_compiled_packed_run_equals_the_eager_one_within_its_kernels(
    topology: list[str], micro_cache: Path, tmp_path: Path
) -> None:
    torch._dynamo.reset()
    words = packed_overrides(micro_cache, tmp_path / "runs", topology)
    assert run([*words, "run.name=eager"])[0] == 0
    assert run([*words, "run.name=compiled", "runtime.compile=true"])[0] == 0
    eager, compiled = (tmp_path / "runs" / name for name in ("eager", "compiled"))
    for kind in ("train", "validation", "final_validation"):
        losses = [row["loss"] for row in rows(eager, kind)]
        assert [row["loss"] for row in rows(compiled, kind)] == pytest.approx(losses, rel=1e-4)
    # Adam turns the noise of a gradient near zero into a step of its own size: single weights may be off by a few.
    for name, expected in load_weights(eager).weights.items():
        torch.testing.assert_close(load_weights(compiled).weights[name], expected, rtol=0, atol=5e-3)
    assert run([*words, "run.name=both", "runtime.compile=true"], stop_at=9)[0] == 75
    assert run([*words, "run.name=both"])[0] == 0  # a compiled run goes on uncompiled
    assert result(tmp_path / "runs" / "both")["loss"] == pytest.approx(result(eager)["loss"], rel=1e-4)


@pytest.mark.parametrize("topology", [GOSSIP, ["topology=packed4_atc", "optim=accum_adamw"], [*IDENTITY]])
def test_a_deterministic_packed_run_is_the_same_twice(topology: list[str], micro_cache: Path, tmp_path: Path) -> None:
    words = [*packed_overrides(micro_cache, tmp_path / "runs", topology), "runtime.deterministic=true"]
    for name in ("first", "second"):
        assert run([*words, f"run.name={name}"])[0] == 0
    first, second = (tmp_path / "runs" / name for name in ("first", "second"))
    assert records(first) == records(second)
    assert_same(final_parts(first), final_parts(second))


MACHINES = {
    "two threads, no prefetch": (["runtime.threads=2", "data.prefetch=false"], 1e-5),
    "one product for all workers": (["runtime.batch_workers=true"], 1e-5),
    "chunked loss": (["runtime.loss=chunked"], 1e-5),
    "reference attention": (["runtime.attention=reference"], 1e-5),
    "math attention": (["runtime.attention=math"], 1e-5),
    "foreach": (["runtime.optimizer_kernel=foreach"], 1e-5),
    "plain": (["runtime.optimizer_kernel=plain"], 1e-5),
    "bfloat16": (["runtime.precision=bfloat16"], 2e-3),
}


@pytest.mark.parametrize("machine", MACHINES)
def test_the_machine_changes_a_packed_run_by_rounding_alone(machine: str, micro_cache: Path, tmp_path: Path) -> None:
    words, (changes, rel) = packed_overrides(micro_cache, tmp_path / "runs", GOSSIP), MACHINES[machine]
    assert run(words)[0] == 0
    assert run([*words, "run.name=other", *changes])[0] == 0
    for kind in ("train", "validation", "final_validation"):
        losses, others = ([r["loss"] for r in rows(tmp_path / "runs" / name, kind)] for name in ("micro", "other"))
        assert others == pytest.approx(losses, rel=rel)
    stored = load_weights(tmp_path / "runs" / "other")
    assert {tensor.dtype for tensor in stored.weights.values()} == {torch.float32}


@pytest.mark.parametrize("topology", [[*IDENTITY, "topology.num_workers=3"], SEPARATE])
def test_independent_workers_may_go_on_with_another_micro_batch(
    topology: list[str], micro_cache: Path, tmp_path: Path
) -> None:
    words = [*packed_overrides(micro_cache, tmp_path / "runs", topology), "training.batch_tokens=64"]
    assert run([*words, "run.name=whole"])[0] == 0
    assert run([*words, "training.micro_batch_size=3"], stop_at=4)[0] == 75  # inside the second update
    assert run([*words, "training.micro_batch_size=1"])[0] == 0
    losses, others = ([r["loss"] for r in rows(tmp_path / "runs" / name, "train")] for name in ("whole", "micro"))
    assert others == pytest.approx(losses, rel=1e-5)


def of_update(piece: dict[str, Any], update: int) -> dict[str, Any]:
    """All that W&B has of an update, whose records have steps of their own."""
    return {key: v for row in piece["rows"].values() if row["global_step"] == update for key, v in row.items()}


@pytest.mark.slow
def test_wandb_offline_gets_every_number_of_a_packed_run(micro_cache: Path, tmp_path: Path) -> None:
    pytest.importorskip("wandb")
    words = [*packed_overrides(micro_cache, tmp_path / "runs", GOSSIP), "evaluation.per_worker=true"]
    assert train_main([*words, "logging.wandb.mode=offline"]) == 0
    folder = tmp_path / "runs" / "micro"
    piece = whole_piece(folder)
    assert piece["exit"] == 0
    last = of_update(piece, 20)
    for kind in ("train", "validation", "consensus"):
        (record,) = (row for row in rows(folder, kind) if row["update"] == 20)
        for field, value in record.items():
            if type(value) in (int, float) and field != "update":
                assert last[f"{kind}/{field}"] == value, (kind, field)
    assert {"train/worker_003_loss", "train/mixing_gamma", "consensus/consensus_distance/norm.weight"} <= set(last)


@pytest.mark.slow
def test_wandb_takes_a_diverged_worker_for_a_number_that_is_not_one(micro_cache: Path, tmp_path: Path) -> None:
    pytest.importorskip("wandb")
    wild = ["optim.lr=[0.004,3e18]", "optim.grad_clip=null", "lr_schedule.warmup_steps=0", "topology.num_workers=2"]
    words = packed_overrides(micro_cache, tmp_path / "runs", [*IDENTITY, *wild[3:]])
    assert train_main([*words, *wild[:3], "logging.wandb.mode=offline"]) == 0
    piece = whole_piece(tmp_path / "runs" / "micro")
    assert piece["exit"] == 0 and len(piece["rows"]) >= 10
    assert math.isfinite(of_update(piece, 20)["train/loss"])


def test_the_live_line_and_the_log_show_the_loss_of_the_workers_that_still_train(
    micro_cache: Path, tmp_path: Path
) -> None:
    wild = ["optim.lr=[0.004,3e18,0.004]", "optim.grad_clip=null", "lr_schedule.warmup_steps=0"]
    words = packed_overrides(micro_cache, tmp_path / "runs", [*IDENTITY, "topology.num_workers=3"])
    assert train_main([*words, *wild]) == 0
    folder = tmp_path / "runs" / "micro"
    found: list[dict[str, Any]] = [from_line(line) for line in (folder / "metrics.jsonl").read_bytes().splitlines()]
    train, validation = ([row for row in found if row["kind"] == kind][-1] for kind in ("train", "validation"))
    assert math.isnan(train["worker_001_loss"])
    line = bar_line(
        width=160,
        targets=576,
        plan=TrainingPlan(16, batch_blocks=2, boundaries=(9, 18, 27, 36)),
        train=train,
        validation=validation,
        phase="training",
        seconds_left=0.0,
    ).plain
    mean = (train["worker_000_loss"] + train["worker_002_loss"]) / 2
    assert f"loss {mean:.4f}" in line and f"validation {validation['loss']:.4f}" in line and "nan" not in line
    log = (folder / "run.log").read_text()
    assert f"loss {mean:.4f}" in log and "targets  loss nan" not in log and ": loss nan" not in log
    assert "3 workers of 3,632 parameters" in log and "worker 1 has diverged" in log


@pytest.mark.parametrize("topology", [GOSSIP, SEPARATE])
def test_a_packed_run_on_a_terminal_draws_its_bar(
    topology: list[str], micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    monkeypatch.setattr("sys.stdout", screen := Terminal())
    words = [*packed_overrides(micro_cache, tmp_path / "runs", topology), "logging.progress=bar"]
    assert train_main(words) == 0
    loss = result(tmp_path / "runs" / "micro")["loss"]
    assert "100.0%" in screen.getvalue() and f"{loss:.4f}" in screen.getvalue()
    assert json.loads((tmp_path / "runs" / "micro" / "status.json").read_text())["state"] == "finished"
