"""`llama-c4 analyse`: the numbers against an explicit Hessian, and what is kept, shared out, reused and refused."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from llama_c4.analysis.epoch_data import open_epoch
from llama_c4.checkpoint.weights import load_optimizer, load_weights
from llama_c4.commands.main import main
from llama_c4.config.compose import compose_config
from llama_c4.config.errors import DataError
from llama_c4.config.schema import AdamWConfig, RunConfig
from llama_c4.data.batch import Batch
from llama_c4.data.loading.indexed_blocks import read_blocks
from llama_c4.dynamics.objective import ProbeSet
from llama_c4.dynamics.probe_files import load_probe_set, save_probe_set
from llama_c4.metrics.records import from_line
from llama_c4.run.build import model_of, stream_of
from llama_c4.run.data_checks import cache_of
from llama_c4.run.estimate import plan_of
from llama_c4.run.train import run_training
from llama_c4.runtime.device_and_precision import build_runtime
from tests.end_to_end.conftest import micro_overrides
from tests.end_to_end.packed.runs import GOSSIP, packed_overrides
from tests.end_to_end.runs import records

SMALL = ["model.hidden_size=4", "model.num_heads=1", "model.intermediate_size=4", "runtime.precision=float64"]
ALIGNMENT = "analysis.measures=[alignment]"
SPLIT = [ALIGNMENT, "analysis.directions_at_once=3", "analysis.random_samples=5", "analysis.batch_size=4"]


def result(run_dir: Path, study: str = "alignment_seen") -> dict[str, Any]:
    latest = max(run_dir.glob(f"dynamics/analysis/*/{study}_*.json"), key=lambda place: place.stat().st_mtime_ns)
    return json.loads(latest.read_text())


class Truth:
    """Gradients and Hessian of the mean loss over the blocks of the first epoch, by plain autograd."""

    def __init__(self, overrides: list[str], run_dir: Path) -> None:
        config = compose_config(overrides)
        runtime = build_runtime(config.runtime)
        plan = plan_of(config)
        stream = stream_of(config, cache_of(config), plan, runtime)
        self.stored = load_weights(run_dir)
        self.model = model_of(compose_config([*overrides, "runtime.attention=reference"]), runtime)
        self.model.load_state_dict(dict(self.stored.weights))
        self.updates = [plan.update(i) for i in range(plan.num_updates) if plan.update(i).epoch == 1]
        self.batches = [stream.batch(u.first_block, u.num_blocks) for u in self.updates]
        self.tokens = torch.cat([b.tokens.flatten(0, -2) for b in self.batches])
        self.targets = torch.cat([b.targets.flatten(0, -2) for b in self.batches])

    def gradient(self, tokens: Tensor, targets: Tensor, **options: bool) -> Tensor:
        loss = torch.nn.functional.cross_entropy(self.model(tokens).flatten(0, 1), targets.flatten())
        return self.flat(torch.autograd.grad(loss, list(self.model.parameters()), **options))

    def flat(self, tensors: Any) -> Tensor:
        return torch.cat([t.flatten() for t in tensors])

    def hessian(self) -> Tensor:
        gradient = self.gradient(self.tokens, self.targets, create_graph=True)
        parameters = list(self.model.parameters())
        rows = torch.autograd.grad(gradient, parameters, torch.eye(len(gradient)).to(gradient), is_grads_batched=True)
        return torch.cat([row.flatten(1) for row in rows], dim=1)


def check(found: dict[str, Any], kind: str, hessian: Tensor, directions: Tensor) -> None:
    forms = torch.einsum("sd,de,se->s", directions, hessian, directions)
    assert found[f"{kind}/form"] == pytest.approx(forms.mean().item(), rel=1e-9)
    assert found[f"{kind}/curvature"] == pytest.approx((forms.sum() / directions.square().sum()).item(), rel=1e-9)
    assert found[f"{kind}/norm"] == pytest.approx(directions.norm(dim=1).mean().item(), rel=1e-9)
    assert found[f"{kind}/num_directions"] == len(directions)


@pytest.fixture(scope="module")
def overrides(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Of a trained run that has kept the states of its four epochs."""
    runs = tmp_path_factory.mktemp("analysed")
    kept = ["training.checkpoint_policy=interval", "training.checkpoint_every_epochs=1", "logging.progress=off"]
    measured = ["dynamics.updates=1", "dynamics.stored_dtype=float32", "dynamics.line=10", "dynamics.blocks=10"]
    words = [*micro_overrides(micro_cache, runs), *SMALL, *kept, *measured]
    assert run_training(compose_config(words)) == 0
    return words


@pytest.fixture(scope="module")
def run_dir(overrides: list[str]) -> Path:
    config = compose_config(overrides)
    return Path(config.run.output_dir) / "micro"


def test_quadratic_forms_are_those_of_the_explicit_hessian(overrides: list[str], run_dir: Path) -> None:
    assert main(["analyse", str(run_dir), *SPLIT]) == 0
    found, truth = result(run_dir), Truth(overrides, run_dir)
    hessian = truth.hessian()
    own = torch.stack([truth.gradient(b.tokens, b.targets) for b in truth.batches])
    assert len({len(b.tokens) for b in truth.batches}) == 2, "the last update of the epoch is a shorter one"
    mean = truth.gradient(truth.tokens, truth.targets)
    check(found, "noise", hessian, own - mean)
    assert found["noise/gradient_norm"] == pytest.approx(mean.norm().item(), rel=1e-10)
    assert found["noise/batch_gradient_norm"] == pytest.approx(own.norm(dim=1).mean().item(), rel=1e-10)
    assert found["random/norm"] ** 2 == pytest.approx(len(mean), rel=1e-12)
    assert "consensus/form" not in found and found["num_targets"] == truth.targets.numel()


def test_packed_workers_are_measured_at_their_mean_by_their_own_rows(micro_cache: Path, tmp_path: Path) -> None:
    overrides = [*packed_overrides(micro_cache, tmp_path, GOSSIP), *SMALL]
    assert run_training(compose_config(overrides)) == 0
    assert main(["analyse", str(tmp_path / "micro"), *SPLIT]) == 0
    found, truth = result(tmp_path / "micro"), Truth(overrides, tmp_path / "micro")
    hessian, center = truth.hessian(), truth.flat(truth.model.parameters()).detach()
    names = list(dict(truth.model.named_parameters()))
    workers = torch.stack([truth.flat(own[name] for name in names) for own in truth.stored.workers.values()])
    check(found, "consensus", hessian, workers - center)
    rows = [(b.tokens[i], b.targets[i]) for b in truth.batches for i in range(4)]
    mean = truth.gradient(truth.tokens, truth.targets)
    check(found, "noise", hessian, torch.stack([truth.gradient(*row) for row in rows]) - mean)


PROBE = ["analysis.probe_sequences=4", "analysis.eigenvalues=1", "analysis.tolerance=1e-5"]
MORE = ["analysis.density_samples=6", "analysis.density_steps=5", "analysis.max_products=100"]
ROUGH = [*PROBE[:2], "analysis.tolerance=0.3", "analysis.density_samples=1", "analysis.density_steps=2"]


def relative_sharpness(hessian: Tensor, truth: Truth, saved: dict[str, Any], config: RunConfig, lr: float) -> float:
    """λ_max of P^-1/2 H P^-1/2 over (2 + 2 β1) / ((1 - β1) lr), with the P of AdamW, element by element."""
    optim, moments = config.optim, saved["parameters"]
    assert isinstance(optim, AdamWConfig) and isinstance(optim.beta1, float) and isinstance(optim.beta2, float)
    v = truth.flat(moments[name]["exp_avg_sq"] for name, _ in truth.model.named_parameters())
    updates = float(moments["norm.weight"]["step"])
    p = (1 - optim.beta1**updates) * ((v / (1 - optim.beta2**updates)).sqrt() + optim.eps)
    moved = v > 0
    scaled = (hessian / (p[:, None] * p).sqrt())[moved][:, moved]
    return float(torch.linalg.eigvalsh(scaled)[-1]) * lr * (1 - optim.beta1) / (2 + 2 * optim.beta1)


@pytest.mark.slow
def test_curvature_is_that_of_the_explicit_hessian_and_of_the_saved_optimizer(
    overrides: list[str], run_dir: Path
) -> None:
    assert main(["analyse", str(run_dir), *PROBE, *MORE]) == 0
    found, truth, config = result(run_dir, "curvature"), Truth(overrides, run_dir), compose_config(overrides)
    # 140 blocks were trained on: 4 of them, spread evenly.
    places = np.arange(4) * 140 // 4
    batch = read_blocks(cache_of(config).train, places, context_length=16, device=torch.device("cpu"))
    truth.tokens, truth.targets = batch.tokens, batch.targets
    hessian = truth.hessian()
    values = torch.linalg.eigvalsh(hessian).tolist()
    expected = {"top_1": values[-1], "bottom_1": values[0]}
    assert {name: found[f"extremes/{name}"] for name in expected} == pytest.approx(expected, rel=1e-8)
    lr = [row["lr"] for row in records(run_dir) if row["kind"] == "train"][-1]
    assert found["sharpness/raw"] == pytest.approx(values[-1] * lr / 2, rel=1e-8)
    saved = load_optimizer(truth.stored, None)
    assert saved is not None
    relative = relative_sharpness(hessian, truth, saved, config, lr)
    assert found["sharpness/relative"] == pytest.approx(relative, rel=1e-6)
    assert found["sharpness/preconditioned"] == pytest.approx(relative * 38 / lr, rel=1e-6)
    embedding = torch.linalg.eigvalsh(hessian[:256, :256])[-1].item()
    assert found["extremes/top_1/embedding"] == pytest.approx(embedding, rel=1e-8)
    gradient = truth.gradient(truth.tokens, truth.targets)
    along = (gradient @ hessian @ gradient / gradient.square().sum()).item()
    assert found["curv/probe_grad"] == pytest.approx(along, rel=1e-8)
    assert abs(found["spectrum/trace"] - sum(values)) < 4 * found["spectrum/trace_error"]
    with_error = ("extremes/top_1", "extremes/top_1/embedding", "curv/probe_grad", "curv/probe_grad_cross_share")
    assert all(found[f"{name}_error"] > 0 for name in with_error) and found["extremes/is_converged"]
    assert 0 <= found["extremes/asymmetry"] < 1e-9 and not any(
        "asymmetry" in name and "error" in name for name in found
    )


@pytest.mark.slow
def test_a_packed_worker_has_the_threshold_of_its_own_moments(micro_cache: Path, tmp_path: Path) -> None:
    from llama_c4.analysis.stability_threshold import threshold_of

    overrides = [*packed_overrides(micro_cache, tmp_path, GOSSIP), *SMALL]
    config = compose_config([*overrides, "training.total_tokens=576"])
    assert run_training(config) == 0
    stored = load_weights(tmp_path / "micro")
    model = model_of(config, build_runtime(config.runtime))
    scales = []
    for worker in (0, 1):
        saved = load_optimizer(stored, worker)
        assert saved is not None
        scales.append(threshold_of(config, model, saved, update=stored.position.update, worker=worker).scale)
        v = saved["parameters"]["norm.weight"]["exp_avg_sq"]
        assert scales[-1] is not None and torch.equal(scales[-1][-4:].argsort(), v.argsort(descending=True))
    assert scales[0] is not None and scales[1] is not None and not torch.equal(scales[0], scales[1])
    assert load_optimizer(stored, None) is None
    for worker, told in (([], False), (["--worker", "1"], True)):
        assert main(["analyse", str(tmp_path / "micro"), *worker, *ROUGH]) == 0
        assert ("sharpness/relative" in result(tmp_path / "micro", "curvature")) == told


@pytest.mark.slow
def test_descent_by_signs_has_a_sharpness_under_its_own_norm(micro: list[str], tmp_path: Path) -> None:
    words = [*micro, *SMALL, "optim=sign", "training.total_tokens=560", "logging.progress=off"]
    assert run_training(compose_config(words)) == 0
    assert main(["analyse", str(tmp_path / "runs" / "micro"), *ROUGH]) == 0
    found = result(tmp_path / "runs" / "micro", "curvature")
    assert found["sharpness/norm"] > 0 and "sharpness/relative" not in found


def test_differences_of_gradients_give_the_same_curvature(run_dir: Path) -> None:
    found = []
    for words in ([], ["dynamics.hessian=finite_differences"]):
        assert main(["analyse", str(run_dir), "--at", "15", *ROUGH, *words]) == 0
        found.append(result(run_dir, "curvature"))
    exact, differences = found
    assert differences["hessian"] == "finite_differences" and "hessian" not in exact
    assert differences["curv/probe_grad"] == pytest.approx(exact["curv/probe_grad"], rel=1e-5)


def test_the_step_after_a_state_is_what_the_run_measured_of_it(
    run_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = [from_line(line) for line in (run_dir / "dynamics" / "scalars.jsonl").read_bytes().splitlines()]
    (row,) = (row for row in rows if row["update"] == 11)
    (probe_set,) = (run_dir / "dynamics").glob("probe_set_*.safetensors")
    words = ["analysis.measures=[line]", f"analysis.probe_set={probe_set}"]
    assert main(["analyse", str(run_dir), "--at", "10", *words]) == 0
    found = result(run_dir, "line")
    shared = {key: value for key, value in row.items() if key.startswith("line/") and key in found}
    assert {"line/a_star_error", "line/interaction", "line/change/layers.0", "line/change/norm_error"} <= shared.keys()
    assert {key: found[key] for key in shared} == pytest.approx(shared, rel=1e-5, abs=1e-9)
    assert found["line/slope/embedding"] < 0 < found["line/a_star/embedding"]
    capsys.readouterr()
    assert main(["analyse", str(run_dir), *words]) == 2
    assert "takes update 21, which follows the state; choose an earlier one with --at" in capsys.readouterr().err


def test_a_saved_probe_set_is_taken_as_it_is_and_one_of_another_model_refused(run_dir: Path, tmp_path: Path) -> None:
    ids = torch.arange(34).view(2, 1, 17)
    for name, first in (("mine", 0), ("other", 64)):
        batches = tuple(Batch(row[:, :-1] + first, row[:, 1:] + first, 16) for row in ids)
        with (tmp_path / name).open("wb") as file:
            save_probe_set(file, ProbeSet(name, batches))
    assert main(["analyse", str(run_dir), *ROUGH, f"analysis.probe_set={tmp_path / 'mine'}"]) == 0
    digest = load_probe_set(tmp_path / "mine").digest
    assert result(run_dir, "curvature")["settings"]["probe_set"] == f"mine:{digest[:16]}"
    assert main(["analyse", str(run_dir), *ROUGH, f"analysis.probe_set={tmp_path / 'other'}"]) != 0


def test_all_states_are_measured_once_and_other_settings_beside_them(
    run_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = [ALIGNMENT, "analysis.noise_samples=1", "analysis.random_samples=2", "analysis.updates=1"]
    assert main(["analyse", str(run_dir), "--at", "all", *words]) == 0
    made = {place: place.stat().st_mtime_ns for place in run_dir.glob("dynamics/analysis/*/*.json")}
    updates = {json.loads(place.read_text())["update"] for place in made}
    assert updates == {5, 10, 15, 20}, "final.pt is the state of the last epoch, not one more"
    first = capsys.readouterr().out
    assert main(["analyse", str(run_dir), "--at", "all", *words]) == 0
    assert capsys.readouterr().out == first, "told again from the files"
    assert main(["analyse", str(run_dir), "--at", "10", *words, "analysis.seed=1"]) == 0
    after = {place: place.stat().st_mtime_ns for place in run_dir.glob("dynamics/analysis/*/*.json")}
    assert made.items() < after.items() and len(after) == len(made) + 1


def test_a_damaged_state_is_named_and_stops_only_those_who_ask_for_it(
    run_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = shutil.copytree(run_dir, tmp_path / "run")
    cut, altered = (run / "checkpoints" / f"epoch-000{epoch}" / "state.pt" for epoch in (1, 2))
    cut.write_bytes(cut.read_bytes()[:1000])
    data = bytearray(altered.read_bytes())
    data[len(data) // 2] ^= 1  # found only where every byte is read
    altered.write_bytes(data)
    words = [ALIGNMENT, "analysis.noise_samples=1", "analysis.random_samples=1", "analysis.updates=1"]
    assert main(["analyse", str(run), "--at", "15", *words]) == 0
    said = capsys.readouterr()
    assert "epoch-0003 (update 15" in said.out and f"{cut}: ends without a footer" in said.err
    assert main(["analyse", str(run), "--at", "10,15", *words]) == 2
    assert f"--at=10: {run} kept states at updates 15, 20" in (told := capsys.readouterr().err) and str(altered) in told
    assert main(["analyse", str(run), "--at", "all", *words]) == 0
    said = capsys.readouterr()
    assert str(cut) in said.err and str(altered) in said.err
    assert [line.split(" (")[0] for line in said.out.splitlines() if line.startswith(str(run))] == [
        str(run / "checkpoints" / "epoch-0003"),
        str(run / "final.pt"),
    ]


def test_the_unseen_epoch_lies_behind_every_shard_that_training_has_read(overrides: list[str]) -> None:
    config = compose_config(overrides)
    cache = cache_of(config)
    options: dict[str, Any] = {"worker": None, "num_updates": None, "device": torch.device("cpu")}
    epoch = open_epoch(config, cache, name="unseen", **options)
    # 140 blocks of 16 targets end in the third group of two shards with 512 tokens each, which ends with block 192.
    behind = read_blocks(cache.train, range(192, 256), context_length=16, device=torch.device("cpu"))
    known = {tuple(row) for row in behind.tokens.tolist()}
    rows = [tuple(row) for batch in epoch.blocks(8) for row in batch.tokens.tolist()]
    assert len(rows) == 35 and len(set(rows)) == 35 and set(rows) <= known
    assert rows == [
        tuple(row) for i in range(epoch.num_batches) for b in epoch.batch(i, 3) for row in b.tokens.tolist()
    ]
    larger = compose_config([*overrides, "training.total_tokens=7680"])
    with pytest.raises(DataError, match=r"analysis.epochs=\[unseen\]: .* ends at token \d+"):
        open_epoch(larger, cache, name="unseen", **options)


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["analysis.noise_samples=0"], "analysis.noise_samples=0 is not a whole number above 0"),
        (["analysis.seed=-1", "analysis.sed=1"], "2 faults"),
        (["analysis.epochs=[seen,later]"], "one of seen, unseen"),
        (["optim.lr=1"], "analyse takes analysis.*, runtime.*, data.cache_dir"),
        (["--at", "7"], "kept states at updates 5, 10, 15, 20"),
        (["--at", "last"], "names no updates"),
        (["--worker", "1"], "is one model"),
    ],
)
def test_a_mistake_is_told_before_any_work(
    run_dir: Path, words: list[str], told: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["analyse", str(run_dir), *words]) == 2
    assert told in capsys.readouterr().err
