"""`llama-c4 analyse`: agreement with plain autograd, reuse of stored results, and invalid input."""

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from llama_c4.analysis.epoch_data import open_epoch
from llama_c4.commands.main import main
from llama_c4.config.errors import DataError
from llama_c4.config.schema import AdamWConfig, RunConfig
from llama_c4.data.batch import Batch
from llama_c4.data.loading.indexed_sequences import read_sequences
from llama_c4.dynamics.objective import ProbeSet
from llama_c4.dynamics.probe_sets import load_probe_set, save_probe_set
from llama_c4.run.build import build_run_model, build_training_stream
from llama_c4.run.checks.data import open_run_cache
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.storage.checkpoint.weights import load_optimizer, load_weights
from llama_c4.storage.metrics.records import from_line
from tests.end_to_end.packed.runs import GOSSIP, packed_overrides
from tests.end_to_end.runs import records
from tests.micro_run import micro_overrides

pytestmark = pytest.mark.slow

SMALL = ["model.hidden_size=4", "model.num_heads=1", "model.intermediate_size=4", "runtime.precision=float64"]
ALIGNMENT = "analysis.measures=[alignment]"
SPLIT = [ALIGNMENT, "analysis.directions_at_once=3", "analysis.random_samples=5", "analysis.batch_size=4"]


def read_latest_result(run_dir: Path, study: str = "alignment_seen") -> dict[str, Any]:
    latest = max(run_dir.glob(f"dynamics/analysis/*/{study}_*.json"), key=lambda path: path.stat().st_mtime_ns)
    return json.loads(latest.read_text())


class Reference:
    """Gradients and Hessian of the mean loss over the blocks of the first epoch, by plain autograd."""

    def __init__(self, overrides: list[str], run_dir: Path) -> None:
        config = compose_config(overrides)
        runtime = build_runtime(config.runtime)
        plan = build_run_plan(config)
        stream = build_training_stream(config, open_run_cache(config), plan, runtime)
        self.stored = load_weights(run_dir)
        self.model = build_run_model(compose_config([*overrides, "runtime.attention=reference"]), runtime)
        self.model.load_state_dict(dict(self.stored.weights))
        self.updates = [plan.update(i) for i in range(plan.num_updates) if plan.update(i).epoch == 1]
        self.batches = [stream.batch(u.first_sequence, u.num_sequences) for u in self.updates]
        self.tokens = torch.cat([b.tokens.flatten(0, -2) for b in self.batches])
        self.targets = torch.cat([b.targets.flatten(0, -2) for b in self.batches])

    def gradient(self, tokens: Tensor, targets: Tensor, **options: bool) -> Tensor:
        loss = torch.nn.functional.cross_entropy(self.model(tokens).flatten(0, 1), targets.flatten())
        return self.flat(torch.autograd.grad(loss, list(self.model.parameters()), **options))

    def flat(self, tensors: Any) -> Tensor:
        return torch.cat([t.flatten() for t in tensors])

    def multiply_hessian(self, vectors: Tensor) -> Tensor:
        """Return H v for each row v of `vectors`."""
        gradient = self.gradient(self.tokens, self.targets, create_graph=True)
        parameters = list(self.model.parameters())
        rows = torch.autograd.grad(gradient, parameters, vectors.to(gradient), is_grads_batched=True)
        return torch.cat([row.flatten(1) for row in rows], dim=1)

    def hessian(self) -> Tensor:
        return self.multiply_hessian(torch.eye(sum(p.numel() for p in self.model.parameters())))


def assert_quadratic_forms(record: dict[str, Any], kind: str, reference: Reference, directions: Tensor) -> None:
    forms = (directions * reference.multiply_hessian(directions)).sum(dim=1)
    assert record[f"{kind}/form"] == pytest.approx(forms.mean().item(), rel=1e-9)
    assert record[f"{kind}/curvature"] == pytest.approx((forms.sum() / directions.square().sum()).item(), rel=1e-9)
    assert record[f"{kind}/norm"] == pytest.approx(directions.norm(dim=1).mean().item(), rel=1e-9)
    assert record[f"{kind}/num_directions"] == len(directions)


@pytest.fixture(scope="module")
def overrides(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Train a run that keeps a checkpoint of each of its four epochs, and return its overrides."""
    runs = tmp_path_factory.mktemp("analysed")
    kept = ["training.checkpoint_policy=interval", "training.checkpoint_every_epochs=1", "logging.progress=off"]
    measured = ["dynamics.updates=1", "dynamics.stored_dtype=float32", "dynamics.line=10", "dynamics.blocks=10"]
    args = [*micro_overrides(micro_cache, runs), *SMALL, *kept, *measured]
    assert run_training(compose_config(args)) == 0
    return args


@pytest.fixture(scope="module")
def run_dir(overrides: list[str]) -> Path:
    config = compose_config(overrides)
    return Path(config.run.output_dir) / "micro"


def test_quadratic_forms_match_plain_autograd(overrides: list[str], run_dir: Path) -> None:
    assert main(["analyse", str(run_dir), *SPLIT]) == 0
    record, reference = read_latest_result(run_dir), Reference(overrides, run_dir)
    batch_gradients = torch.stack([reference.gradient(b.tokens, b.targets) for b in reference.batches])
    assert len({len(b.tokens) for b in reference.batches}) == 2, "the last update of the epoch is shorter"
    mean = reference.gradient(reference.tokens, reference.targets)
    assert_quadratic_forms(record, "noise", reference, batch_gradients - mean)
    assert record["noise/gradient_norm"] == pytest.approx(mean.norm().item(), rel=1e-10)
    assert record["noise/batch_gradient_norm"] == pytest.approx(batch_gradients.norm(dim=1).mean().item(), rel=1e-10)
    assert record["random/norm"] ** 2 == pytest.approx(len(mean), rel=1e-12)
    assert "consensus/form" not in record and record["num_targets"] == reference.targets.numel()


def test_packed_run_uses_the_mean_weights_and_per_worker_batches(micro_cache: Path, tmp_path: Path) -> None:
    overrides = [*packed_overrides(micro_cache, tmp_path, GOSSIP), *SMALL]
    assert run_training(compose_config(overrides)) == 0
    assert main(["analyse", str(tmp_path / "micro"), *SPLIT]) == 0
    record, reference = read_latest_result(tmp_path / "micro"), Reference(overrides, tmp_path / "micro")
    center = reference.flat(reference.model.parameters()).detach()
    names = list(dict(reference.model.named_parameters()))
    workers = torch.stack(
        [reference.flat(weights[name] for name in names) for weights in reference.stored.workers.values()]
    )
    assert_quadratic_forms(record, "consensus", reference, workers - center)
    rows = [(b.tokens[i], b.targets[i]) for b in reference.batches for i in range(4)]
    mean = reference.gradient(reference.tokens, reference.targets)
    assert_quadratic_forms(record, "noise", reference, torch.stack([reference.gradient(*row) for row in rows]) - mean)


PROBE = ["analysis.probe_sequences=4", "analysis.eigenvalues=1", "analysis.tolerance=1e-5"]
PRECISE = ["analysis.density_samples=6", "analysis.density_steps=5", "analysis.max_products=100"]
ROUGH = [*PROBE[:2], "analysis.tolerance=0.3", "analysis.density_samples=1", "analysis.density_steps=2"]


def relative_sharpness(
    hessian: Tensor, reference: Reference, saved: dict[str, Any], config: RunConfig, lr: float
) -> float:
    """λ_max of P^-1/2 H P^-1/2 over (2 + 2 β1) / ((1 - β1) lr), with the P of AdamW, element by element."""
    optim, moments = config.optim, saved["parameters"]
    assert isinstance(optim, AdamWConfig) and isinstance(optim.beta1, float) and isinstance(optim.beta2, float)
    v = reference.flat(moments[name]["exp_avg_sq"] for name, _ in reference.model.named_parameters())
    updates = float(moments["norm.weight"]["step"])
    p = (1 - optim.beta1**updates) * ((v / (1 - optim.beta2**updates)).sqrt() + optim.eps)
    moved = v > 0
    scaled = (hessian / (p[:, None] * p).sqrt())[moved][:, moved]
    return float(torch.linalg.eigvalsh(scaled)[-1]) * lr * (1 - optim.beta1) / (2 + 2 * optim.beta1)


def test_curvature_matches_the_explicit_hessian_and_saved_optimizer(overrides: list[str], run_dir: Path) -> None:
    assert main(["analyse", str(run_dir), *PROBE, *PRECISE]) == 0
    record, reference, config = (
        read_latest_result(run_dir, "curvature"),
        Reference(overrides, run_dir),
        compose_config(overrides),
    )
    # The probe set is 4 evenly spaced blocks of the 140 training blocks.
    indices = np.arange(4) * 140 // 4
    batch = read_sequences(open_run_cache(config).train, indices, context_length=16, device=torch.device("cpu"))
    reference.tokens, reference.targets = batch.tokens, batch.targets
    hessian = reference.hessian()
    values = torch.linalg.eigvalsh(hessian).tolist()
    expected = {"top_1": values[-1], "bottom_1": values[0]}
    assert {name: record[f"extremes/{name}"] for name in expected} == pytest.approx(expected, rel=1e-8)
    lr = [row["lr"] for row in records(run_dir) if row["kind"] == "train"][-1]
    assert record["sharpness/raw"] == pytest.approx(values[-1] * lr / 2, rel=1e-8)
    saved = load_optimizer(reference.stored, None)
    assert saved is not None
    relative = relative_sharpness(hessian, reference, saved, config, lr)
    assert record["sharpness/relative"] == pytest.approx(relative, rel=1e-6)
    assert record["sharpness/preconditioned"] == pytest.approx(relative * 38 / lr, rel=1e-6)
    embedding = torch.linalg.eigvalsh(hessian[:256, :256])[-1].item()
    assert record["extremes/top_1/embedding"] == pytest.approx(embedding, rel=1e-8)
    gradient = reference.gradient(reference.tokens, reference.targets)
    along = (gradient @ hessian @ gradient / gradient.square().sum()).item()
    assert record["curv/probe_grad"] == pytest.approx(along, rel=1e-8)
    assert abs(record["spectrum/trace"] - sum(values)) < 4 * record["spectrum/trace_error"]
    with_error = ("extremes/top_1", "extremes/top_1/embedding", "curv/probe_grad", "curv/probe_grad_cross_share")
    assert all(record[f"{name}_error"] > 0 for name in with_error) and record["extremes/is_converged"]
    assert 0 <= record["extremes/asymmetry"] < 1e-9 and not any(
        "asymmetry" in name and "error" in name for name in record
    )


@pytest.mark.release
def test_stability_threshold_uses_the_moments_of_each_worker(micro_cache: Path, tmp_path: Path) -> None:
    from llama_c4.analysis.curvature import build_threshold

    overrides = [*packed_overrides(micro_cache, tmp_path, GOSSIP), *SMALL]
    config = compose_config([*overrides, "training.total_tokens=576"])
    assert run_training(config) == 0
    stored = load_weights(tmp_path / "micro")
    model = build_run_model(config, build_runtime(config.runtime))
    scales = []
    for worker in (0, 1):
        saved = load_optimizer(stored, worker)
        assert saved is not None
        scales.append(build_threshold(config, model, saved, update=stored.position.update, worker=worker).scale)
        v = saved["parameters"]["norm.weight"]["exp_avg_sq"]
        assert scales[-1] is not None and torch.equal(scales[-1][-4:].argsort(), v.argsort(descending=True))
    assert scales[0] is not None and scales[1] is not None and not torch.equal(scales[0], scales[1])
    assert load_optimizer(stored, None) is None
    for worker, has_threshold in (([], False), (["--worker", "1"], True)):
        assert main(["analyse", str(tmp_path / "micro"), *worker, *ROUGH]) == 0
        assert ("sharpness/relative" in read_latest_result(tmp_path / "micro", "curvature")) == has_threshold


@pytest.mark.release
def test_sign_descent_reports_sharpness_in_its_norm(micro: list[str], tmp_path: Path) -> None:
    args = [*micro, *SMALL, "optim=sign", "training.total_tokens=560", "logging.progress=off"]
    assert run_training(compose_config(args)) == 0
    assert main(["analyse", str(tmp_path / "runs" / "micro"), *ROUGH]) == 0
    record = read_latest_result(tmp_path / "runs" / "micro", "curvature")
    assert record["sharpness/norm"] > 0 and "sharpness/relative" not in record


@pytest.mark.release
def test_finite_differences_match_the_exact_curvature(run_dir: Path) -> None:
    def analyse(*args: str) -> dict[str, Any]:
        assert main(["analyse", str(run_dir), "--at", "15", *ROUGH, *args]) == 0
        return read_latest_result(run_dir, "curvature")

    exact, differences = analyse(), analyse("dynamics.hessian=finite_differences")
    assert differences["hessian"] == "finite_differences" and "hessian" not in exact
    assert differences["curv/probe_grad"] == pytest.approx(exact["curv/probe_grad"], rel=1e-5)


def test_line_probe_matches_the_measurement_during_training(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    rows = [from_line(line) for line in (run_dir / "dynamics" / "scalars.jsonl").read_bytes().splitlines()]
    (row,) = (row for row in rows if row["update"] == 11)
    (probe_set,) = (run_dir / "dynamics").glob("probe_set_*.safetensors")
    args = ["analysis.measures=[line]", f"analysis.probe_set={probe_set}"]
    assert main(["analyse", str(run_dir), "--at", "10", *args]) == 0
    record = read_latest_result(run_dir, "line")
    shared = {key: value for key, value in row.items() if key.startswith("line/") and key in record}
    assert {"line/a_star_error", "line/interaction", "line/change/layers.0", "line/change/norm_error"} <= shared.keys()
    assert {key: record[key] for key in shared} == pytest.approx(shared, rel=1e-5, abs=1e-9)
    assert record["line/slope/embedding"] < 0 < record["line/a_star/embedding"]
    capsys.readouterr()
    assert main(["analyse", str(run_dir), *args]) == 2
    error = capsys.readouterr().err
    assert "update 21" in error and "--at" in error


def test_saved_probe_set_is_used_unless_it_does_not_fit_the_model(
    run_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    ids = torch.arange(34).view(2, 1, 17)
    for name, first in (("mine", 0), ("other", 64)):
        batches = tuple(Batch(row[:, :-1] + first, row[:, 1:] + first, 16) for row in ids)
        with (tmp_path / name).open("wb") as file:
            save_probe_set(file, ProbeSet(name, batches))
    assert main(["analyse", str(run_dir), *ROUGH, "analysis.probe_set=~/mine"]) == 0
    digest = load_probe_set(tmp_path / "mine").digest
    assert read_latest_result(run_dir, "curvature")["settings"]["probe_set"] == f"mine:{digest[:16]}"
    assert main(["analyse", str(run_dir), *ROUGH, f"analysis.probe_set={tmp_path / 'other'}"]) != 0


def test_results_are_reused_and_new_settings_add_a_file(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    args = [ALIGNMENT, "analysis.noise_samples=1", "analysis.random_samples=2", "analysis.updates=1"]
    assert main(["analyse", str(run_dir), "--at", "all", *args]) == 0
    before = {path: path.stat().st_mtime_ns for path in run_dir.glob("dynamics/analysis/*/*.json")}
    updates = {json.loads(path.read_text())["update"] for path in before}
    assert updates == {5, 10, 15, 20}, "final.pt duplicates the last epoch checkpoint"
    first = capsys.readouterr().out
    assert main(["analyse", str(run_dir), "--at", "all", *args]) == 0
    assert capsys.readouterr().out == first, "the stored results are printed again"
    assert main(["analyse", str(run_dir), "--at", "10", *args, "analysis.seed=1"]) == 0
    after = {path: path.stat().st_mtime_ns for path in run_dir.glob("dynamics/analysis/*/*.json")}
    assert before.items() < after.items() and len(after) == len(before) + 1


def test_corrupt_checkpoint_is_skipped_unless_requested(
    run_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = shutil.copytree(run_dir, tmp_path / "run")
    truncated, altered = (run / "checkpoints" / f"epoch-000{epoch}" / "state.pt" for epoch in (1, 2))
    truncated.write_bytes(truncated.read_bytes()[:1000])
    data = bytearray(altered.read_bytes())
    data[len(data) // 2] ^= 1  # only the full checksum detects this
    altered.write_bytes(data)
    args = [ALIGNMENT, "analysis.noise_samples=1", "analysis.random_samples=1", "analysis.updates=1"]
    assert main(["analyse", str(run), "--at", "15", *args]) == 0
    output = capsys.readouterr()
    assert "epoch-0003 (update 15" in output.out and f"{truncated} is truncated" in output.err
    assert main(["analyse", str(run), "--at", "10,15", *args]) == 2
    error = capsys.readouterr().err
    assert f"--at=10: {run}" in error and "updates 15, 20" in error and str(altered) in error
    assert main(["analyse", str(run), "--at", "all", *args]) == 0
    output = capsys.readouterr()
    assert str(truncated) in output.err and str(altered) in output.err
    assert [line.split(" (")[0] for line in output.out.splitlines() if line.startswith(str(run))] == [
        str(run / "checkpoints" / "epoch-0003"),
        str(run / "final.pt"),
    ]


def test_unseen_epoch_starts_after_all_shards_read_in_training(overrides: list[str]) -> None:
    config = compose_config(overrides)
    cache = open_run_cache(config)
    options: dict[str, Any] = {"worker": None, "num_updates": None, "device": torch.device("cpu")}
    epoch = open_epoch(config, cache, name="unseen", **options)
    # 140 blocks of 16 targets end in the third group of two shards with 512 tokens each, which ends with block 192.
    unread = read_sequences(cache.train, range(192, 256), context_length=16, device=torch.device("cpu"))
    unread_rows = {tuple(row) for row in unread.tokens.tolist()}
    rows = [tuple(row) for batch in epoch.iter_sequences(8) for row in batch.tokens.tolist()]
    assert len(rows) == 35 and len(set(rows)) == 35 and set(rows) <= unread_rows
    assert rows == [
        tuple(row) for i in range(epoch.num_batches) for b in epoch.batch(i, 3) for row in b.tokens.tolist()
    ]
    larger = compose_config([*overrides, "training.total_tokens=7680"])
    with pytest.raises(DataError, match=r"analysis.epochs=\[unseen\]: .* needs \d+"):
        open_epoch(larger, cache, name="unseen", **options)


@pytest.mark.parametrize(
    ("args", "fragments"),
    [
        (["analysis.noise_samples=0"], ["analysis.noise_samples=0"]),
        (["analysis.seed=-1", "analysis.sed=1"], ["analysis.seed=-1", "analysis.sed"]),
        (["analysis.epochs=[seen,later]"], ["analysis.epochs", "seen, unseen"]),
        (["optim.lr=1"], ["optim.lr=1", "analysis.*, runtime.*, data.cache_dir"]),
        (["--at", "7"], ["--at=7", "5, 10, 15, 20"]),
        (["--at", "last"], ["--at=last"]),
        (["--worker", "1"], ["single model"]),
    ],
)
def test_invalid_arguments_are_rejected(
    run_dir: Path, args: list[str], fragments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["analyse", str(run_dir), *args]) == 2
    error = capsys.readouterr().err
    assert all(fragment in error for fragment in fragments), error
