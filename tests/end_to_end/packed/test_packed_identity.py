"""Independent workers (topology=identity) match their solo runs, and diverging workers are handled."""

import json
import math
import re
import shutil
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.storage.checkpoint.weights import load_weights
from tests.end_to_end.packed.runs import GOSSIP, IDENTITY, SEPARATE, packed_overrides, result, rows, run
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

RECIPES = {
    "optim.lr": (0.002, 0.008, 0.004),
    "optim.beta1": (0.9, 0.5, 0.95),
    "optim.beta2": (0.98, 0.999, 0.9),
    "optim.eps": (1e-8, 1e-6, 1e-7),
    "optim.weight_decay": (0.1, 0.0, 0.3),
    "optim.grad_clip": (1.0, None, 0.2),
}
SEEDS = (42, 5, 42)
ACCUMULATED = ["training.batch_tokens=64", "training.micro_batch_size=3"]


def format_value(value: float | None) -> str:
    return "null" if value is None else str(value)


def format_list(values: tuple[float | None, ...]) -> str:
    return f"[{','.join(map(format_value, values))}]"


@release_after_first_case
@pytest.mark.parametrize("streams", ["separate", "shared"])
@pytest.mark.parametrize("extra", [[], ACCUMULATED, ["optim=accum_adamw", "optim.window=3"], ["loader=v1"]])
def test_each_worker_matches_its_solo_run(streams: str, extra: list[str], micro_cache: Path, tmp_path: Path) -> None:
    topology = SEPARATE if streams == "separate" else [*IDENTITY, "topology.num_workers=3"]
    common = [*extra, "runtime.precision=float64"]
    overrides = packed_overrides(micro_cache, tmp_path / "runs", topology, epochs=2)
    assert train_main([*overrides, *common, *(f"{key}={format_list(values)}" for key, values in RECIPES.items())]) == 0
    packed, stored = tmp_path / "runs" / "micro", load_weights(tmp_path / "runs" / "micro")
    for i in range(3):
        name = f"solo-{i}"
        unpacked = [override for override in overrides if not override.startswith(("topology", "runtime.seed"))]
        recipe = [*(f"{key}={format_value(values[i])}" for key, values in RECIPES.items()), f"run.name={name}"]
        seed = [f"runtime.seed={SEEDS[i]}"] if streams == "separate" else []
        assert train_main([*unpacked, *common, *recipe, *seed]) == 0
        solo = tmp_path / "runs" / name
        for kind, field in (("train", "loss"), ("train", "grad_norm"), ("validation", "loss")):
            ours = [row[f"worker_{i:03d}_{field}"] for row in rows(packed, kind)]
            assert ours == pytest.approx([row[field] for row in rows(solo, kind)], rel=1e-12), (kind, field)
        assert result(packed)[f"worker_{i:03d}_loss"] == pytest.approx(result(solo)["loss"], rel=1e-12)
        for key, expected in load_weights(solo).weights.items():
            assert stored.workers[i][key].dtype == torch.float64
            torch.testing.assert_close(stored.workers[i][key], expected, rtol=1e-10, atol=1e-12)
        if i:
            assert result(packed)[f"worker_{i:03d}_loss"] != result(packed)["worker_000_loss"]


# --- divergence -------------------------------------------------------------------------------------------------------

# Weights of 1e18 overflow float32 squares and sums. Workers 0 and 2 have a normal learning rate.
DIVERGING = ["optim.lr=[0.004,3e18,0.004]", "optim.grad_clip=null", "lr_schedule.warmup_steps=0", "logging.log_every=1"]
THREE = [*IDENTITY, "topology.num_workers=3"]


@pytest.fixture
def diverging(micro_cache: Path, tmp_path: Path) -> list[str]:
    return [*packed_overrides(micro_cache, tmp_path / "runs", THREE), *DIVERGING]


@pytest.fixture(scope="module")
def diverged_run(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A finished run whose worker 1 diverged in the second update. Shared: copy it before writing to it."""
    runs = tmp_path_factory.mktemp("diverged")
    assert train_main([*packed_overrides(micro_cache, runs, THREE), *DIVERGING]) == 0
    return runs / "micro"


def test_diverged_worker_is_frozen_and_reported_while_others_continue(
    diverged_run: Path, micro_cache: Path, tmp_path: Path
) -> None:
    (event,) = rows(diverged_run, "diverged")
    assert (event["worker"], event["update"]) == (1, 2)
    for row in rows(diverged_run, "train")[1:]:
        assert row["worker_001_loss"] is None and row["worker_001_loss_nonfinite"] == "nan"
        assert row["worker_001_grad_norm"] is None
        assert row["loss"] == pytest.approx((row["worker_000_loss"] + row["worker_002_loss"]) / 2, rel=1e-12)
        assert math.isfinite(row["grad_norm"]) and row["consensus_distance"] < 100
    assert all(row["consensus_distance"] == 0 for row in rows(diverged_run, "consensus"))  # 0 and 2 are identical
    assert result(diverged_run)["status"] == "finished" and result(diverged_run)["diverged_workers"] == [1]
    assert "worker_001_loss" not in result(diverged_run)
    assert re.search(r"worker 1 .*diverged", (diverged_run / "run.log").read_text())
    assert json.loads((diverged_run / "status.json").read_text())["state"] == "finished"
    # The other workers are unaffected.
    overrides = packed_overrides(micro_cache, tmp_path / "calm", THREE)
    assert train_main([*overrides, *DIVERGING[1:], "optim.lr=0.004"]) == 0
    ours, theirs = load_weights(diverged_run).workers, load_weights(tmp_path / "calm" / "micro").workers
    assert sorted(ours) == [0, 2] and all(torch.equal(ours[0][key], theirs[0][key]) for key in theirs[0])


@pytest.mark.release
def test_commands_exclude_a_diverged_worker(
    diverged_run: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    diverged_run = shutil.copytree(diverged_run, tmp_path / "runs" / "micro")
    assert main(["evaluate", str(diverged_run)]) == 0
    (record,) = (json.loads(line) for line in (diverged_run / "evaluations.jsonl").read_text().splitlines())
    assert record["loss"] == result(diverged_run)["loss"]
    assert [key for key in record if key.startswith("worker_")] == ["worker_000_loss", "worker_002_loss"]
    for command in (["evaluate"], ["export", "--to", str(tmp_path / "hf")]):
        capsys.readouterr()
        assert main([*command, str(diverged_run), "--worker", "1"]) == 2
        assert re.search(r"worker 1\b.*\b0, 2", capsys.readouterr().err)
        assert main([*command, str(diverged_run), "--worker", "2"]) == 0
    assert main(["report", str(diverged_run), "--out", str(tmp_path / "r.html")]) == 0
    assert "diverged workers: 1" in (tmp_path / "r.html").read_text()
    assert re.search(r"update 20/20 .* loss \d\.\d{4} ", (diverged_run / "run.log").read_text())  # not NaN
    assert main(["runs", str(diverged_run.parent)]) == 0
    assert re.search(r"finished.*1 of 3.*diverged", capsys.readouterr().out)
    weights = load_weights(diverged_run).weights
    assert all(tensor.abs().max() < 10 for tensor in weights.values())


def test_divergence_first_seen_in_validation_does_not_stop_other_workers(diverging: list[str], tmp_path: Path) -> None:
    overrides = [*diverging, "training.epoch_tokens=32", "training.total_tokens=320"]  # every update ends an epoch
    assert train_main(overrides) == 0
    run_dir = tmp_path / "runs" / "micro"
    first = rows(run_dir, "validation")[0]
    assert first["worker_001_loss"] is None and first["worker_001_loss_nonfinite"] == "nan"
    assert first["loss"] == pytest.approx((first["worker_000_loss"] + first["worker_002_loss"]) / 2, rel=1e-12)
    assert result(run_dir)["diverged_workers"] == [1]


def test_divergence_first_seen_in_final_validation_is_reported(diverging: list[str], tmp_path: Path) -> None:
    overrides = [
        *diverging,
        "training.epoch_tokens=32",
        "training.total_tokens=32",
    ]  # one update, with a finite gradient
    assert train_main(overrides) == 0
    summary = result(tmp_path / "runs" / "micro")
    assert summary["diverged_workers"] == [1]
    assert summary["worker_001_loss"] is None and summary["worker_001_loss_nonfinite"] == "nan"
    assert math.isfinite(summary["loss"])
    assert main(["evaluate", str(tmp_path / "runs" / "micro")]) == 0


def test_run_with_diverged_worker_resumes_bitwise(diverging: list[str], diverged_run: Path, tmp_path: Path) -> None:
    overrides, attempts = [*diverging, "run.name=stopped"], 1
    while run(overrides, stop_at=7)[0] == 75:
        attempts += 1
    assert attempts >= 4
    assert records(tmp_path / "runs" / "stopped") == records(diverged_run)
    assert_same(final_parts(tmp_path / "runs" / "stopped"), final_parts(diverged_run))


def test_epoch_checkpoint_averages_only_active_workers(diverging: list[str], tmp_path: Path) -> None:
    overrides = [*diverging, "training.checkpoint_policy=interval", "training.checkpoint_every_epochs=2"]
    assert train_main(overrides) == 0
    folder = tmp_path / "runs" / "micro" / "checkpoints" / "epoch-0002"
    stored, root = load_weights(folder), safetensors.torch.load_file(folder / "model.safetensors")
    for key, mean in root.items():
        assert torch.equal(mean, stored.weights[key])
        torch.testing.assert_close(mean, (stored.workers[0][key] + stored.workers[2][key]) / 2)


@pytest.mark.parametrize("topology", [GOSSIP, ["topology=packed4_atc"], [*IDENTITY, "topology.num_workers=2"]])
def test_run_diverges_if_workers_mix_or_all_diverge(
    topology: list[str], micro_cache: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    lr = "[0.004,0.004,3e18,0.004]" if "topology=identity" not in topology else "3e18"
    overrides = [*packed_overrides(micro_cache, tmp_path / "runs", topology), *DIVERGING[1:], f"optim.lr={lr}"]
    assert train_main([*overrides, "training.rescue.every_minutes=0"]) == 1
    stderr, run_dir = capsys.readouterr().err, tmp_path / "runs" / "micro"
    status: dict[str, Any] = json.loads((run_dir / "status.json").read_text())
    assert re.search(r"finite.*worker \d", stderr) and "Traceback" not in stderr
    assert status["state"] == "diverged" and status["message"] in stderr
    assert not (run_dir / "result.json").exists() and not (run_dir / "final.pt").exists()
    for path in (run_dir / "rescue").glob("*.pt"):  # earlier checkpoints are intact
        parameters = torch.load(path, weights_only=True)["parts"]["engine"]["parameters"]
        assert parameters.isfinite().all()
    assert main(["runs", str(run_dir.parent)]) == 0
    assert "diverged" in capsys.readouterr().out
