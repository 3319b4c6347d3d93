"""The outputs of packed runs, and the evaluate, export, report and runs commands on them."""

import json
import math
import re
import shutil
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
from torch import Tensor

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.config.stored import load_config
from llama_c4.model.llama import Llama
from llama_c4.run.build import build_run_model
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.storage.checkpoint.weights import load_weights
from tests.checkout import ROOT
from tests.end_to_end.packed.runs import ADAPTIVE, GOSSIP, IDENTITY, SEPARATE, packed_overrides, result, rows
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

EXPORTING = ["training.checkpoint_policy=interval", "training.checkpoint_every_epochs=2"]
TOPOLOGIES = {
    "awc": [*GOSSIP, *ADAPTIVE],
    "atc": ["topology=packed4_atc"],
    "shared": [*IDENTITY, "optim.lr=[0.001,0.004,0.004,0.008]"],
    "separate": SEPARATE,
}
WORKERS = {"awc": 4, "atc": 4, "shared": 4, "separate": 3}


@pytest.fixture(scope="module")
def finished(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Finished runs by topology, with checkpoints of epochs 2 and 4. The awc run also evaluates each worker."""
    runs = tmp_path_factory.mktemp("finished") / "runs"
    for name, topology in TOPOLOGIES.items():
        per_worker = ["evaluation.per_worker=true"] if name == "awc" else []
        overrides = [*packed_overrides(micro_cache, runs, topology), *EXPORTING, *per_worker, f"run.name={name}"]
        assert train_main(overrides) == 0
    return {name: runs / name for name in TOPOLOGIES}


# --- records ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_train_records_have_worker_losses_norms_and_consensus_distance(name: str, finished: dict[str, Path]) -> None:
    trained = rows(finished[name], "train")
    assert [row["update"] for row in trained] == list(range(2, 21, 2))
    for row in trained:
        losses = [row[f"worker_{i:03d}_loss"] for i in range(WORKERS[name])]
        norms = [row[f"worker_{i:03d}_grad_norm"] for i in range(WORKERS[name])]
        assert f"worker_{WORKERS[name]:03d}_loss" not in row
        assert row["loss"] == pytest.approx(sum(losses) / len(losses), rel=1e-12)
        assert row["grad_norm"] == max(norms)
        assert row["consensus_distance"] >= 0
        assert ("mixing_gamma" in row) == ("topology_phase" in row) == (name in ("awc", "atc"))
    assert trained[-1]["loss"] < trained[0]["loss"] - 0.05
    assert trained[0]["loss"] == pytest.approx(math.log(64), abs=0.1)


def test_records_have_the_gamma_and_phase_of_their_update(finished: dict[str, Path]) -> None:
    adaptive, full = (rows(finished[name], "train") for name in ("awc", "atc"))
    assert [row["topology_phase"] for row in full] == [(row["update"] - 1) % 2 for row in full]
    assert {row["mixing_gamma"] for row in full} == {1.0}
    assert [row["mixing_gamma"] for row in adaptive if row["update"] <= 10] == [1.0] * 5
    # From update 11 on, gamma is the learning rate relative to that of update 11, the largest in that range.
    later = [row for row in adaptive if row["update"] > 10]
    shares = [row["mixing_gamma"] / row["lr"] for row in later]
    assert shares == pytest.approx([shares[0]] * len(later), rel=1e-12)
    assert all(0 < row["mixing_gamma"] < 1 for row in later)


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_each_epoch_has_validation_and_per_tensor_consensus_records(name: str, finished: dict[str, Path]) -> None:
    run = finished[name]
    assert [row["epoch"] for row in rows(run, "validation")] == [1, 2, 3, 4]
    consensus, at = rows(run, "consensus"), {row["update"]: row for row in rows(run, "train")}
    assert [row["update"] for row in consensus] == [5, 10, 15, 20]
    for row in consensus:
        parts = [value for key, value in row.items() if key.startswith("consensus_distance/")]
        assert len(parts) == 11  # tensors of a model with one layer
        assert row["consensus_distance"] == pytest.approx(math.sqrt(sum(v * v for v in parts)), rel=1e-12)
        if row["update"] in at:
            assert row["consensus_distance"] == pytest.approx(at[row["update"]]["consensus_distance"], rel=1e-5)


def test_gossip_keeps_workers_closer_than_independent_seeds(finished: dict[str, Path]) -> None:
    distances = {name: rows(run, "consensus")[-1]["consensus_distance"] for name, run in finished.items()}
    assert distances["atc"] < distances["awc"] < 0.2 * distances["separate"]
    assert distances["shared"] > 0  # learning rates differ


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_the_result_repeats_the_final_validation(name: str, finished: dict[str, Path]) -> None:
    (final,), summary = rows(finished[name], "final_validation"), result(finished[name])
    assert summary["status"] == "finished" and summary["update"] == 20 and "diverged_workers" not in summary
    for key in ("loss", "perplexity", "num_targets"):
        assert summary[key] == final[key]
    worker_losses = {key: value for key, value in final.items() if key.startswith("worker_")}
    assert {key: value for key, value in summary.items() if key.startswith("worker_")} == worker_losses
    assert len(worker_losses) == (0 if name == "atc" else WORKERS[name])  # atc does not evaluate its workers
    assert summary["targets"] == summary["total_targets"] == (576 if name in ("shared", "separate") else 2304)
    if name in ("shared", "separate"):
        assert summary["loss"] == pytest.approx(sum(worker_losses.values()) / len(worker_losses), rel=1e-12)
    else:
        assert summary["loss"] < rows(finished[name], "validation")[0]["loss"]


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_every_recorded_field_is_documented(name: str, finished: dict[str, Path]) -> None:
    documented = set(re.findall(r"`([^`\s]+)`", (ROOT / "docs/appendix/formats.md").read_text(encoding="utf-8")))
    evaluate(finished[name], "--worker", "0")
    lines = (finished[name] / "evaluations.jsonl").read_text().splitlines()
    written = [*rows(finished[name]), result(finished[name]), *map(json.loads, lines)]
    fields = {re.sub(r"worker_\d+_", "worker_NNN_", field) for record in written for field in record}
    fields = {re.sub("consensus_distance/.*", "consensus_distance/NAME", field) for field in fields}
    assert fields - documented - {"kind"} == set()


# --- checkpoints ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_epoch_checkpoint_holds_each_worker_and_their_mean(name: str, finished: dict[str, Path]) -> None:
    run = finished[name]
    for epoch in (2, 4):
        folder = run / "checkpoints" / f"epoch-{epoch:04d}"
        workers = [f"worker-{i:03d}" for i in range(WORKERS[name])]
        assert sorted(p.name for p in folder.iterdir()) == ["config.yaml", "model.safetensors", "state.pt", *workers]
        root = safetensors.torch.load_file(folder / "model.safetensors")
        worker_weights = [safetensors.torch.load_file(folder / worker / "model.safetensors") for worker in workers]
        stored = load_weights(folder)
        build_run_model(load_config(folder), build_run_runtime(folder)).load_state_dict(root)  # the ordinary format
        for key, mean in root.items():
            stacked = torch.stack([weights[key] for weights in worker_weights])
            assert mean.dtype == torch.float32
            torch.testing.assert_close(mean, stacked.double().mean(dim=0).float(), rtol=1e-6, atol=1e-7)
            assert torch.equal(stored.weights[key], mean)
            for i, weights in enumerate(worker_weights):
                assert torch.equal(stored.workers[i][key], weights[key])


def build_run_runtime(run: Path) -> Any:
    return build_runtime(load_config(run).runtime)


def test_epoch_checkpoint_files_can_be_evaluated_unless_corrupt(
    finished: dict[str, Path], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = shutil.copytree(finished["awc"], tmp_path / "run") / "checkpoints" / "epoch-0002"

    def evaluate_subset(path: Path, *args: str) -> str:
        capsys.readouterr()
        assert main(["evaluate", str(path), "--subset", *args]) == 0
        return capsys.readouterr().out.split("): ")[1]

    assert (
        evaluate_subset(folder / "worker-001")
        == evaluate_subset(folder / "worker-001" / "model.safetensors")
        == evaluate_subset(folder, "--worker=1")
    )
    assert (
        evaluate_subset(folder / "model.safetensors")
        == evaluate_subset(folder)
        != evaluate_subset(folder, "--worker=1")
    )
    assert main(["export", str(folder / "worker-001"), "--to", str(tmp_path / "hf")]) == 2  # needs state.pt
    assert re.search(rf"{re.escape(str(folder))} .*--worker", capsys.readouterr().err)
    weights = folder / "worker-002" / "model.safetensors"
    data = weights.read_bytes()
    weights.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    assert main(["evaluate", str(folder)]) == 2
    assert re.search(rf"{re.escape(str(weights))} .*sha256", capsys.readouterr().err)
    weights.unlink()
    assert main(["evaluate", str(folder), "--worker", "0"]) == 2
    assert re.search(rf"{re.escape(str(weights))} is missing", capsys.readouterr().err)


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_checkpoint_stores_each_storage_once_with_zero_padding(name: str, finished: dict[str, Path]) -> None:
    state = torch.load(finished[name] / "final.pt", weights_only=True)
    assert state["index"]["kind"] == "packed"
    engine = state["parts"]["engine"]
    layout, workers = engine["layout"], WORKERS[name]
    storages = [engine["parameters"], *engine["optimizer"]["storages"].values()]
    assert len(storages) == 3 and {storage.shape for storage in storages} == {(workers, layout["width"])}
    assert engine["optimizer"]["counts"] == [20] * workers and engine["accumulated"] is None
    is_padding = torch.ones(layout["width"], dtype=torch.bool)
    for offset, shape in layout["places"].values():
        assert offset % 64 == 0
        is_padding[offset : offset + math.prod(shape)] = False
    assert all(not storage[:, is_padding].any() for storage in storages)
    size = (finished[name] / "final.pt").stat().st_size
    assert size < 3 * 4 * workers * layout["width"] + 80_000  # three float32 storages and no other large tensor


# --- evaluate ---------------------------------------------------------------------------------------------------------


def evaluate(path: Path, *args: str) -> dict[str, Any]:
    """Run `llama-c4 evaluate` and return the record that it appends."""
    assert main(["evaluate", str(path), *args]) == 0
    run = next(p for p in (path, *path.parents) if (p / "status.json").exists())
    return json.loads((run / "evaluations.jsonl").read_text().splitlines()[-1])


@pytest.mark.parametrize("state", [".", "final.pt", "checkpoints/epoch-0004"])
@pytest.mark.parametrize("name", TOPOLOGIES)
def test_evaluating_the_final_weights_reproduces_the_result(name: str, state: str, finished: dict[str, Path]) -> None:
    record, summary = evaluate(finished[name] / state), result(finished[name])
    keys = ["loss", "perplexity", "num_targets", "update", "cache_identity"]
    keys += [key for key in summary if key.startswith("worker_")]
    assert {key: record[key] for key in keys} == {key: summary[key] for key in keys}


@pytest.mark.parametrize(("state", "epoch"), [("checkpoints/epoch-0002", 2), (".", 4)])
@pytest.mark.parametrize("name", TOPOLOGIES)
def test_evaluating_the_subset_gives_the_validation_record(
    name: str, state: str, epoch: int, finished: dict[str, Path]
) -> None:
    record = evaluate(finished[name] / state, "--subset")
    logged = rows(finished[name], "validation")[epoch - 1]
    assert {key: record[key] for key in ("loss", "num_targets", "num_blocks", "update")} == {
        key: logged[key] for key in ("loss", "num_targets", "num_blocks", "update")
    }


@pytest.mark.parametrize("name", ["awc", "shared", "separate"])
def test_evaluating_one_worker_reproduces_its_loss(
    name: str, finished: dict[str, Path], capsys: pytest.CaptureFixture[str]
) -> None:
    for worker in range(WORKERS[name]):
        record = evaluate(finished[name], "--worker", str(worker))
        assert record["loss"] == result(finished[name])[f"worker_{worker:03d}_loss"]
        assert record["worker"] == worker and "worker_000_loss" not in record
        assert f"worker {worker})" in capsys.readouterr().out


def test_gossip_loss_is_the_loss_of_the_mean_weights(
    finished: dict[str, Path],
) -> None:
    summary, stored = result(finished["awc"]), load_weights(finished["awc"])
    assert all(tensor.dtype == torch.float32 for tensor in stored.weights.values())
    worker_losses = [summary[f"worker_{i:03d}_loss"] for i in range(4)]
    assert summary["loss"] != pytest.approx(sum(worker_losses) / 4, rel=1e-9)
    assert summary["loss"] < sum(worker_losses) / 4  # the mean is closer to the shared minimum than the workers are
    batch_sizes = [evaluate(finished["awc"], f"evaluation.batch_size={size}")["loss"] for size in (1, 7, 64)]
    assert batch_sizes == pytest.approx([summary["loss"]] * 3, rel=1e-6)


def test_mean_is_evaluated_as_a_plain_model_at_the_evaluation_batch_size(
    finished: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    shapes: list[tuple[int, ...]] = []
    loss_sum = Llama.loss_sum

    def seen(self: Llama, tokens: Tensor, targets: Tensor) -> Tensor:
        shapes.append(tuple(tokens.shape))
        return loss_sum(self, tokens, targets)

    monkeypatch.setattr(Llama, "loss_sum", seen)
    evaluate(finished["atc"], "evaluation.batch_size=25")
    assert shapes == [(25, 16), (25, 16), (13, 16)]  # 63 blocks, including the padded last one; no worker axis


# --- export to Hugging Face -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("worker", [None, 0, 2])
def test_exported_mean_or_worker_has_the_same_logits_in_transformers(
    worker: int | None, finished: dict[str, Path], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    transformers = pytest.importorskip("transformers")
    transformers.utils.logging.disable_progress_bar()
    run, args = finished["awc"], [] if worker is None else ["--worker", str(worker)]
    assert main(["export", str(run), "--to", str(tmp_path / "hf"), *args]) == 0
    assert ("mean" if worker is None else f"worker {worker}") in capsys.readouterr().out
    theirs = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "hf")
    ours = build_run_model(load_config(run), build_run_runtime(run))
    folder = run / "checkpoints" / "epoch-0004"
    file = folder / "model.safetensors" if worker is None else folder / f"worker-{worker:03d}" / "model.safetensors"
    ours.load_state_dict(safetensors.torch.load_file(file))
    assert torch.equal(theirs.model.embed_tokens.weight, ours.embedding.weight)
    tokens = torch.randint(0, 64, (4, 16), generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        difference: Tensor = (theirs(tokens).logits - ours(tokens)).abs()
    assert difference.shape == (4, 16, 64) and difference.max() < 1e-4


def test_the_mean_of_independent_runs_is_not_exported(
    finished: dict[str, Path], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["export", str(finished["separate"]), "--to", str(tmp_path / "hf")]) == 2
    stderr = capsys.readouterr().err
    assert "--worker" in stderr and "identity" in stderr and not (tmp_path / "hf").exists()
    assert main(["export", str(finished["separate"]), "--to", str(tmp_path / "hf"), "--worker", "1"]) == 0


@pytest.mark.parametrize("command", ["evaluate", "export"])
@pytest.mark.parametrize("worker", ["4", "-1", "99"])
def test_nonexistent_worker_is_rejected(
    worker: str, command: str, finished: dict[str, Path], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    to = ["--to", str(tmp_path / "hf")] if command == "export" else []
    assert main([command, str(finished["awc"]), *to, "--worker", worker]) == 2
    stderr = capsys.readouterr().err
    assert f"--worker={worker}" in stderr and "0 to 3" in stderr and "Traceback" not in stderr
    assert not (tmp_path / "hf").exists()


# --- report and runs --------------------------------------------------------------------------------------------------

COMMON_FIGURES = ["train_loss", "grad_norm", "loss", "loss_last_half", "lr", "rate"]
EXTRA_FIGURES = {
    "awc": ["consensus_distance", "loss_communication", "mixing_gamma", "worker_loss"],
    "atc": ["consensus_distance", "loss_communication", "worker_loss"],  # it always mixes fully
    "separate": ["consensus_distance", "worker_loss"],
}


@release_after_first_case
@pytest.mark.parametrize("name", EXTRA_FIGURES)
@pytest.mark.usefixtures("blank_figure_files")
def test_report_shows_the_workers(name: str, finished: dict[str, Path], tmp_path: Path) -> None:
    assert main(["report", str(finished[name]), "--out", str(tmp_path / "r.html")]) == 0
    page = (tmp_path / "r.html").read_text()
    drawn = sorted(file.stem for file in (tmp_path / "r_figures").iterdir())
    assert drawn == sorted([*COMMON_FIGURES, *EXTRA_FIGURES[name]])
    assert all(f'<figure id="{figure}"' in page for figure in drawn)
    assert "packed; losses" in page and "nan" not in page.split("<h2>Details")[0]


@pytest.mark.release
def test_report_and_run_list_mix_packed_and_single_model_runs(
    finished: dict[str, Path], micro: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert train_main([*micro, "logging.progress=off"]) == 0
    folders = [str(tmp_path / "runs" / "micro"), *map(str, finished.values())]
    assert main(["report", *folders, "--out", str(tmp_path / "r.html")]) == 0
    page = (tmp_path / "r.html").read_text()
    legend = page.split('id="consensus_distance"')[1].split("</figure>")[0]
    assert "atc" in legend and "micro" not in legend
    capsys.readouterr()
    assert main(["runs", str(finished["awc"].parent)]) == 0
    head, *lines = (line.split("\t") for line in capsys.readouterr().out.splitlines())
    table = {row["run"]: row for row in (dict(zip(head, line, strict=True)) for line in lines)}
    assert set(table) == set(finished) and {row["state"] for row in table.values()} == {"finished"}
    for name, run in finished.items():
        assert float(table[name]["final loss"]) == result(run)["loss"]
    assert table["separate"]["seed"] == "[42, 5, 42]"
