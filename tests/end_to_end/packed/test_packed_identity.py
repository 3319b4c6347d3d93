"""Workers that never mix are the runs that they would be alone; and what happens where one of them, or one that mixes,
has a loss that is no longer a number."""

from __future__ import annotations

import json
import math
import re
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch

from llama_c4.checkpoint.weights import load_weights
from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from tests.end_to_end.packed.runs import GOSSIP, IDENTITY, SEPARATE, packed_overrides, result, rows, run
from tests.end_to_end.runs import assert_same, final_parts, records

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


def shown(value: float | None) -> str:
    return "null" if value is None else str(value)


def listed(values: tuple[float | None, ...]) -> str:
    return f"[{','.join(map(shown, values))}]"


@pytest.mark.parametrize("streams", ["separate", "shared"])
@pytest.mark.parametrize("more", [[], ACCUMULATED, ["optim=accum_adamw", "optim.window=3"], ["loader=v1"]])
def test_every_worker_is_its_solo_run_through_the_whole_way(
    streams: str, more: list[str], micro_cache: Path, tmp_path: Path
) -> None:
    topology = SEPARATE if streams == "separate" else [*IDENTITY, "topology.num_workers=3"]
    common = [*more, "runtime.precision=float64"]
    words = packed_overrides(micro_cache, tmp_path / "runs", topology)
    assert train_main([*words, *common, *(f"{key}={listed(values)}" for key, values in RECIPES.items())]) == 0
    packed, stored = tmp_path / "runs" / "micro", load_weights(tmp_path / "runs" / "micro")
    for i in range(3):
        name = f"solo-{i}"
        alone = [word for word in words if not word.startswith(("topology", "runtime.seed"))]
        own = [*(f"{key}={shown(values[i])}" for key, values in RECIPES.items()), f"run.name={name}"]
        seed = [f"runtime.seed={SEEDS[i]}"] if streams == "separate" else []
        assert train_main([*alone, *common, *own, *seed]) == 0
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

# Where weights are 1e18, squares and sums of float32 overflow; workers 0 and 2 are ordinary.
WILD = ["optim.lr=[0.004,3e18,0.004]", "optim.grad_clip=null", "lr_schedule.warmup_steps=0", "logging.log_every=1"]
THREE = [*IDENTITY, "topology.num_workers=3"]


@pytest.fixture
def wild(micro_cache: Path, tmp_path: Path) -> list[str]:
    return [*packed_overrides(micro_cache, tmp_path / "runs", THREE), *WILD]


@pytest.fixture
def half_lost(wild: list[str], tmp_path: Path) -> Path:
    """A finished run of which worker 1 has diverged in its second update."""
    assert train_main(wild) == 0
    return tmp_path / "runs" / "micro"


def test_a_worker_that_diverges_stands_still_is_told_and_the_others_go_on(
    half_lost: Path, micro_cache: Path, tmp_path: Path
) -> None:
    (told,) = rows(half_lost, "diverged")
    assert (told["worker"], told["update"]) == (1, 2)
    for row in rows(half_lost, "train")[1:]:
        assert row["worker_001_loss"] is None and row["worker_001_loss_nonfinite"] == "nan"
        assert row["worker_001_grad_norm"] is None
        assert row["loss"] == pytest.approx((row["worker_000_loss"] + row["worker_002_loss"]) / 2, rel=1e-12)
        assert math.isfinite(row["grad_norm"]) and row["consensus_distance"] < 100
    assert all(row["consensus_distance"] == 0 for row in rows(half_lost, "consensus"))  # 0 and 2 are alike
    assert result(half_lost)["status"] == "finished" and result(half_lost)["diverged_workers"] == [1]
    assert "worker_001_loss" not in result(half_lost)
    assert "worker 1 has diverged" in (half_lost / "run.log").read_text()
    assert json.loads((half_lost / "status.json").read_text())["state"] == "finished"
    # The others are as if it had never been there.
    words = packed_overrides(micro_cache, tmp_path / "calm", THREE)
    assert train_main([*words, *WILD[1:], "optim.lr=0.004"]) == 0
    ours, theirs = load_weights(half_lost).workers, load_weights(tmp_path / "calm" / "micro").workers
    assert sorted(ours) == [0, 2] and all(torch.equal(ours[0][key], theirs[0][key]) for key in theirs[0])


def test_what_is_done_with_a_run_leaves_a_diverged_worker_out(
    half_lost: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["evaluate", str(half_lost)]) == 0
    (record,) = (json.loads(line) for line in (half_lost / "evaluations.jsonl").read_text().splitlines())
    assert record["loss"] == result(half_lost)["loss"]
    assert [key for key in record if key.startswith("worker_")] == ["worker_000_loss", "worker_002_loss"]
    for command in (["evaluate"], ["export", "--to", str(tmp_path / "hf")]):
        capsys.readouterr()
        assert main([*command, str(half_lost), "--worker", "1"]) == 2
        assert "no worker 1 that trained to this state, only 0, 2" in capsys.readouterr().err
        assert main([*command, str(half_lost), "--worker", "2"]) == 0
    assert main(["report", str(half_lost), "--out", str(tmp_path / "r.html")]) == 0
    assert "the others went on: 1" in (tmp_path / "r.html").read_text()
    assert re.search(r"update 20/20 .* loss \d\.\d{4} ", (half_lost / "run.log").read_text())  # not of the lost worker
    assert main(["runs", str(half_lost.parent)]) == 0
    assert "finished (1 of 3 workers diverged)" in capsys.readouterr().out
    weights = load_weights(half_lost).weights
    assert all(tensor.abs().max() < 10 for tensor in weights.values())


def test_a_worker_that_shows_at_a_validation_first_does_not_end_the_others(wild: list[str], tmp_path: Path) -> None:
    words = [*wild, "training.epoch_tokens=32", "training.total_tokens=320"]  # every update ends an epoch
    assert train_main(words) == 0
    run_dir = tmp_path / "runs" / "micro"
    first = rows(run_dir, "validation")[0]
    assert first["worker_001_loss"] is None and first["worker_001_loss_nonfinite"] == "nan"
    assert first["loss"] == pytest.approx((first["worker_000_loss"] + first["worker_002_loss"]) / 2, rel=1e-12)
    assert result(run_dir)["diverged_workers"] == [1]


def test_a_worker_that_shows_at_the_final_validation_alone_is_reported(wild: list[str], tmp_path: Path) -> None:
    words = [*wild, "training.epoch_tokens=32", "training.total_tokens=32"]  # one update, whose gradient was sound
    assert train_main(words) == 0
    told = result(tmp_path / "runs" / "micro")
    assert told["diverged_workers"] == [1]
    assert told["worker_001_loss"] is None and told["worker_001_loss_nonfinite"] == "nan"
    assert math.isfinite(told["loss"])
    assert main(["evaluate", str(tmp_path / "runs" / "micro")]) == 0


def test_a_run_with_a_diverged_worker_stopped_again_and_again_equals_the_uninterrupted(
    wild: list[str], half_lost: Path, tmp_path: Path
) -> None:
    words, starts = [*wild, "run.name=stopped"], 1
    while run(words, stop_at=7)[0] == 75:
        starts += 1
    assert starts >= 4
    assert records(tmp_path / "runs" / "stopped") == records(half_lost)
    assert_same(final_parts(tmp_path / "runs" / "stopped"), final_parts(half_lost))


def test_an_export_of_an_epoch_has_a_mean_of_the_workers_that_still_train(wild: list[str], tmp_path: Path) -> None:
    words = [*wild, "training.checkpoint_policy=interval", "training.checkpoint_every_epochs=2"]
    assert train_main(words) == 0
    folder = tmp_path / "runs" / "micro" / "checkpoints" / "epoch-0002"
    stored, root = load_weights(folder), safetensors.torch.load_file(folder / "model.safetensors")
    for key, mean in root.items():
        assert torch.equal(mean, stored.weights[key])
        torch.testing.assert_close(mean, (stored.workers[0][key] + stored.workers[2][key]) / 2)


@pytest.mark.parametrize("topology", [GOSSIP, ["topology=packed4_atc"], [*IDENTITY, "topology.num_workers=2"]])
def test_a_divergence_that_spreads_or_leaves_nobody_ends_the_run(
    topology: list[str], micro_cache: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    lr = "[0.004,0.004,3e18,0.004]" if "topology=identity" not in topology else "3e18"
    words = [*packed_overrides(micro_cache, tmp_path / "runs", topology), *WILD[1:], f"optim.lr={lr}"]
    assert train_main([*words, "training.rescue.every_minutes=0"]) == 1
    said, run_dir = capsys.readouterr().err, tmp_path / "runs" / "micro"
    status: dict[str, Any] = json.loads((run_dir / "status.json").read_text())
    assert "is not finite (worker" in said and "Traceback" not in said
    assert status["state"] == "diverged" and status["message"] in said
    assert not (run_dir / "result.json").exists() and not (run_dir / "final.pt").exists()
    for path in (run_dir / "rescue").glob("*.pt"):  # the states from before are as they were
        parameters = torch.load(path, weights_only=True)["parts"]["engine"]["parameters"]
        assert parameters.isfinite().all()
    assert main(["runs", str(run_dir.parent)]) == 0
    assert "diverged" in capsys.readouterr().out
