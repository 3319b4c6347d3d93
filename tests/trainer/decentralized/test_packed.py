"""The packed engine against a reference, the synchronous engine and standalone runs; divergence and checkpoints."""

import copy
import math
from typing import Any, Literal

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from llama_c4.config.errors import CheckpointError, DivergedError, TrainingError
from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.trainer.decentralized.packed import PackedEngine
from llama_c4.trainer.engine import Engine
from tests.compiler import needs_compiler
from tests.tiers import release_after_first_case, slow_after_first_case
from tests.tiny_llama import llama_engine, tiny_llama
from tests.tiny_packed import packed_batch, packed_config, packed_engine, packed_llama, update_at
from tests.tiny_training import TinyStream, accum_adamw, adamw, bitwise_equal
from tests.trainer.packed_reference import Worker, build_reference_workers, update, weight

REFERENCE_TOPOLOGIES = ("complete", "one_peer_ring", "one_peer_exponential", "identity")
OTHER_TOPOLOGIES = ("reciprocal_ring", "reciprocal_exponential", "static_ring", "static_exponential", "random_matching")


def assert_workers_equal(engine: PackedEngine, workers: list[Worker], *, rtol: float = 1e-12) -> None:
    for i, worker in enumerate(workers):
        for name, p in worker.model.named_parameters():
            torch.testing.assert_close(engine.worker_weights(i)[name], p.detach(), rtol=rtol, atol=1e-14)
        for key, moments in (("exp_avg", worker.m), ("exp_avg_sq", worker.v)):
            row = engine.arena.layout.worker_views(engine.optimizers.storages[key], i)
            for name, moment in moments.items():
                torch.testing.assert_close(row[name], moment, rtol=rtol, atol=1e-16)


def compare(
    engine: PackedEngine,
    workers: list[Worker],
    matrix: Any,
    *,
    scheme: str,
    blocks: tuple[int, ...] = (2, 1, 2),
    ignored: float = 0.0,
    gamma: float = 1.0,
) -> None:
    """Train engine and reference with local batches of 2, 1 and 2 blocks and a changing learning rate, and compare."""
    n, first, peak = len(workers), 0, max(worker.lr for worker in workers)
    for t, local in enumerate(blocks):
        batch = packed_batch(first, n * local, n, ignored=ignored)
        first += n * local
        multiplier = 1 - 0.2 * t
        engine.accumulate(batch, update_at(t, n * local))
        outcome = engine.apply(peak * multiplier, update_at(t, n * local))
        w = [[matrix(n, t, i, j) for j in range(n)] for i in range(n)]
        update(workers, batch, w, scheme=scheme, multiplier=multiplier, gamma=gamma)
        assert outcome.loss.tolist() == pytest.approx([worker.loss for worker in workers], rel=1e-12)
        assert outcome.grad_norm.tolist() == pytest.approx([worker.norm for worker in workers], rel=1e-11)
    assert_workers_equal(engine, workers)


@slow_after_first_case
@pytest.mark.parametrize("n", [4, 1, 2, 3, 6, 8])  # the fast case needs workers that mix
@pytest.mark.parametrize("name", REFERENCE_TOPOLOGIES)
@pytest.mark.parametrize("scheme", ["awc", "atc"])
def test_updates_match_reference(scheme: str, name: str, n: int) -> None:
    model = packed_llama(n, seed=list(range(n)))
    workers = build_reference_workers(model)
    engine = packed_engine(model, packed_config(name, n, scheme=scheme))
    compare(engine, workers, lambda n, t, i, j: weight(name, n, t, i, j), scheme=scheme)


@slow_after_first_case
@pytest.mark.parametrize("name", OTHER_TOPOLOGIES)
@pytest.mark.parametrize("scheme", ["awc", "atc"])
@pytest.mark.parametrize("n", [4, 2])
def test_other_topologies_mix_by_their_matrices(scheme: str, name: str, n: int) -> None:
    from llama_c4.trainer.decentralized.graphs import build_topology

    config = packed_config(name, n, scheme=scheme)
    model = packed_llama(n, seed=list(range(n)))
    workers, topology = build_reference_workers(model), build_topology(config)

    def entry(n: int, t: int, i: int, j: int) -> float:
        return float(topology.round(t).matrix(n)[i, j])

    compare(packed_engine(model, config), workers, entry, scheme=scheme)


@slow_after_first_case
@pytest.mark.parametrize("scheme", ["awc", "atc"])
@pytest.mark.parametrize(
    ("attention", "loss", "kernel"), [("auto", "chunked", "fused"), ("reference", "plain", "foreach")]
)
@pytest.mark.parametrize("clip", [0.3, None])
@pytest.mark.parametrize("batch_workers", [True, False])
def test_ignored_targets_weak_mixing_and_clipping_match_reference_with_every_kernel(
    scheme: str, attention: str, loss: Literal["plain", "chunked"], kernel: str, clip: float | None, batch_workers: bool
) -> None:
    model = packed_llama(4, seed=[1, 2, 3, 4], attention=attention, loss=loss)
    workers = build_reference_workers(model, grad_clip=[clip] * 4)
    engine = packed_engine(
        model,
        packed_config(scheme=scheme),
        optim=adamw(grad_clip=clip),
        kernel=kernel,
        gamma=lambda update: 0.25,
        batch_workers=batch_workers,
    )
    compare(
        engine,
        workers,
        lambda n, t, i, j: weight("one_peer_exponential", n, t, i, j),
        scheme=scheme,
        ignored=0.3,
        gamma=0.25,
    )


def test_per_worker_hyperparameters_match_reference() -> None:
    recipes = {
        "lr": (0.01, 0.02, 0.005),
        "beta1": (0.9, 0.8, 0.0),
        "beta2": (0.98, 0.9, 0.999),
        "eps": (1e-8, 1e-3, 1e-6),
        "weight_decay": (0.1, 0.0, 0.5),
        "grad_clip": (1.0, None, 0.2),
    }
    for name in ("identity", "one_peer_ring"):
        for scheme in ("awc", "atc"):
            model = packed_llama(3, seed=[1, 2, 3])
            workers = build_reference_workers(model, **recipes)
            engine = packed_engine(model, packed_config(name, 3, scheme=scheme), optim=adamw(**recipes))
            compare(engine, workers, lambda n, t, i, j, name=name: weight(name, n, t, i, j), scheme=scheme)


@slow_after_first_case
@pytest.mark.parametrize("optim", [adamw(grad_clip=0.5), accum_adamw(window=2), accum_adamw(window=1)])
@pytest.mark.parametrize("scheme", ["awc", "atc"])
def test_single_worker_matches_sync_engine(optim: Any, scheme: str) -> None:
    standalone = llama_engine(tiny_llama(), optim)
    packed = packed_engine(packed_llama(1), packed_config(num_workers=1, scheme=scheme), optim=optim)
    for t in range(5):
        standalone.accumulate(TinyStream().batch(2 * t, 2), update_at(t, 2))
        packed.accumulate(packed_batch(2 * t, 2, 1), update_at(t, 2))
        lr = 0.01 * (1 - t / 10)
        expected, actual = standalone.apply(lr, update_at(t, 2)), packed.apply(lr, update_at(t, 2))
        assert actual.loss.item() == pytest.approx(expected.loss.item(), rel=1e-13)
    for name, p in standalone.evaluation_model().named_parameters():
        torch.testing.assert_close(packed.worker_weights(0)[name], p.detach(), rtol=1e-12, atol=1e-14)


@slow_after_first_case
@pytest.mark.parametrize("optim", [adamw, accum_adamw])
def test_identity_mixing_matches_independent_runs(optim: Any) -> None:
    changes = {"lr": (0.01, 0.03), "beta1": (0.9, 0.5), "weight_decay": (0.0, 0.3), "grad_clip": (None, 0.1)}
    packed = packed_engine(packed_llama(2, seed=[42, 42]), packed_config("identity", 2), optim=optim(**changes))
    solos = [
        llama_engine(tiny_llama(), optim(**{name: values[i] for name, values in changes.items()})) for i in range(2)
    ]
    for t in range(6):
        batch = packed_batch(4 * t, 4, 2)
        packed.accumulate(batch, update_at(t, 4))
        packed.apply(0.03 * (1 - t / 10), update_at(t, 4))
        for i, solo in enumerate(solos):
            solo.accumulate(Batch(batch.tokens[i], batch.targets[i], batch.targets[i].numel()), update_at(t, 2))
            solo.apply(changes["lr"][i] * (1 - t / 10), update_at(t, 2))
    for i, solo in enumerate(solos):
        for name, p in solo.evaluation_model().named_parameters():
            torch.testing.assert_close(packed.worker_weights(i)[name], p.detach(), rtol=1e-12, atol=1e-14)


@pytest.mark.slow
def test_complete_averaging_makes_workers_equal() -> None:
    for scheme in ("atc", "awc"):
        engine = packed_engine(packed_llama(4, seed=[1, 2, 3, 4]), packed_config("complete", 4, scheme=scheme))
        for t in range(3):
            engine.accumulate(packed_batch(8 * t, 8, 4), update_at(t, 8))
            engine.apply(0.01, update_at(t, 8))
            rows = engine.arena.parameters
            are_equal = all(torch.equal(row, rows[0]) for row in rows)
            assert are_equal == (scheme == "atc"), "with awc, the local steps after mixing separate them again"


def test_moments_are_not_mixed_and_padding_stays_zero() -> None:
    engine = packed_engine(packed_llama(3, seed=[1, 2, 3]), packed_config("complete", 3))
    is_padding = torch.ones(engine.arena.layout.width, dtype=torch.bool)
    for columns in engine.arena.layout.slices.values():
        is_padding[columns.offset : columns.offset + columns.size] = False
    for t in range(3):
        engine.accumulate(packed_batch(6 * t, 6, 3), update_at(t, 6))
        engine.apply(0.01, update_at(t, 6))
    for storage in (engine.arena.parameters, engine.arena.gradients, *engine.optimizers.storages.values()):
        assert not storage[:, is_padding].any()
    moments = engine.optimizers.storages["exp_avg"]
    assert not torch.equal(moments[0], moments[1])


@pytest.mark.slow
def test_editing_a_moment_changes_the_next_step() -> None:
    engines = [packed_engine(packed_llama(2), packed_config("identity", 2)) for _ in range(2)]
    for t in range(2):
        for engine in engines:
            engine.accumulate(packed_batch(4 * t, 4, 2), update_at(t, 4))
            engine.apply(0.01, update_at(t, 4))
        if t == 0:
            engines[1].optimizers.storages["exp_avg"][1].zero_()
    same, changed = (engine.arena.parameters for engine in engines)
    assert torch.equal(same[0], changed[0]) and not torch.equal(same[1], changed[1])


def test_a_step_without_decay_scales_with_the_learning_rate_in_every_worker() -> None:
    moved = []
    for lr in (0.004, 0.012):
        model = packed_llama(3, seed=[1, 2, 3])
        engine = packed_engine(model, packed_config("identity", 3), optim=adamw(weight_decay=0.0, lr=(1.0, 1.0, 1.0)))
        before = engine.arena.parameters.clone()
        engine.accumulate(packed_batch(0, 6, 3), update_at(0, 6))
        engine.apply(lr, update_at(0, 6))
        moved.append(engine.arena.parameters - before)
    torch.testing.assert_close(moved[1], 3 * moved[0], rtol=1e-9, atol=1e-14)


class OperationCounter(TorchDispatchMode):
    """Counts tensor operations."""

    count = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.count += 1
        return func(*args, **(kwargs or {}))


@pytest.mark.slow
def test_editing_the_arena_equals_loading_weights_and_adds_no_work() -> None:
    edited, loaded = (packed_engine(packed_llama(4), packed_config()) for _ in range(2))
    counts = []
    for t in range(16):
        with OperationCounter() as operations:
            edited.accumulate(packed_batch(8 * t, 8, 4), update_at(t, 8))
            edited.apply(0.001, update_at(t, 8))
        counts.append(operations.count)
        if t < 3:
            loaded.accumulate(packed_batch(8 * t, 8, 4), update_at(t, 8))
            loaded.apply(0.001, update_at(t, 8))
            state = loaded.state_dict()
            loaded.load_state_dict(state | {"parameters": state["parameters"] * 0.999})
        with torch.no_grad():
            edited.arena.parameters.mul_(0.999)
        if t < 3:
            assert bitwise_equal(edited.state_dict(), loaded.state_dict())
    assert counts[2:] == counts[2:4] * 7, "updates in the same phase take equally many operations"


# --- divergence -------------------------------------------------------------------------------------------------------


def poison(engine: PackedEngine, worker: int) -> None:
    """Corrupt a worker's weights so that its loss is NaN."""
    with torch.no_grad():
        engine.worker_weights(worker)["norm.weight"].fill_(math.nan)


@pytest.mark.slow
def test_without_mixing_diverged_worker_is_frozen_and_others_continue() -> None:
    engine = packed_engine(packed_llama(3, seed=[1, 2, 3]), packed_config("identity", 3))
    healthy = packed_engine(packed_llama(3, seed=[1, 2, 3]), packed_config("identity", 3))
    poison(engine, 1)
    outcomes = []
    for t in range(3):
        for trained in (engine, healthy):
            trained.accumulate(packed_batch(6 * t, 6, 3), update_at(t, 6))
        outcomes.append(engine.apply(0.01, update_at(t, 6)))
        healthy.apply(0.01, update_at(t, 6))
        if t == 0:
            frozen = engine.arena.parameters[1].clone()
    assert [list(outcome.diverged) for outcome in outcomes] == [[1], [], []] and engine.diverged == {1}
    for outcome in outcomes:
        assert outcome.loss.isnan().tolist() == [False, True, False]
        assert outcome.grad_norm.isnan().tolist() == [False, True, False]
    assert torch.equal(engine.arena.parameters[[0, 2]], healthy.arena.parameters[[0, 2]])
    assert torch.equal(engine.arena.parameters[1].nan_to_num(7), frozen.nan_to_num(7))
    assert engine.optimizers.step_counts == [3, 0, 3]
    assert [worker for worker, _ in engine.worker_models()] == [0, 2]
    resumed = packed_engine(packed_llama(3), packed_config("identity", 3))
    resumed.load_state_dict(copy.deepcopy(engine.state_dict()))
    assert resumed.diverged == {1} and resumed.optimizers.step_counts == [3, 0, 3]


def test_float32_workers_match_independent_runs_when_one_diverges() -> None:
    changes = {
        "lr": (0.01, 0.003, 1e30, 0.02),
        "beta1": (0.9, 0.5, 0.9, 0.95),
        "beta2": (0.98, 0.9, 0.98, 0.999),
        "weight_decay": (0.0, 0.3, 0.1, 0.1),
        "grad_clip": (None, 0.1, None, 1.0),
    }
    model = packed_llama(4, seed=[42] * 4, dtype=torch.float32)
    packed = packed_engine(model, packed_config("identity", 4), optim=adamw(**changes), precision="float32")
    solos = {
        i: llama_engine(
            tiny_llama(dtype=torch.float32),
            adamw(**{name: values[i] for name, values in changes.items()}),
            precision="float32",
        )
        for i in (0, 1, 3)
    }
    for t in range(50):
        batch = packed_batch(8 * t, 8, 4)
        packed.accumulate(batch, update_at(t, 8))
        losses = packed.apply(1e30, update_at(t, 8)).loss
        for i, solo in solos.items():
            solo.accumulate(Batch(batch.tokens[i], batch.targets[i], batch.targets[i].numel()), update_at(t, 2))
            assert losses[i].item() == pytest.approx(
                solo.apply(changes["lr"][i], update_at(t, 2)).loss.item(), abs=1e-4
            )
    assert packed.diverged == {2}


def test_run_ends_when_last_worker_diverges() -> None:
    engine = packed_engine(packed_llama(2), packed_config("identity", 2))
    poison(engine, 0)
    engine.accumulate(packed_batch(0, 4, 2), update_at(0, 4))
    engine.apply(0.01, update_at(0, 4))
    poison(engine, 1)
    engine.accumulate(packed_batch(4, 4, 2), update_at(1, 4))
    with pytest.raises(DivergedError, match=r"update 2 .*finite.*\(worker 1"):
        engine.apply(0.01, update_at(1, 4))


@pytest.mark.parametrize("scheme", ["awc", "atc"])
def test_divergence_under_gossip_ends_the_run_before_any_change(scheme: str) -> None:
    optim = adamw(lr=(0.01, 0.02, 0.03, 0.04))
    engine = packed_engine(packed_llama(4), packed_config(scheme=scheme), optim=optim)
    poison(engine, 2)
    before = engine.arena.parameters.nan_to_num(7).clone()
    engine.accumulate(packed_batch(0, 8, 4), update_at(0, 8))
    with pytest.raises(DivergedError, match=r"loss .*update 1 .*finite.*\(worker 2, loss nan.* lr 0\.03\)"):
        engine.apply(0.04, update_at(0, 8))
    assert torch.equal(engine.arena.parameters.nan_to_num(7), before) and engine.optimizers.step_counts == [0] * 4


def test_worker_without_targets_is_reported() -> None:
    engine = packed_engine(packed_llama(2), packed_config("identity", 2))
    batch = packed_batch(0, 4, 2)
    targets = batch.targets.clone()
    targets[1] = IGNORE_INDEX
    engine.accumulate(Batch(batch.tokens, targets, 8), update_at(0, 4))
    with pytest.raises(TrainingError, match=r"no tokens .*worker 1"):
        engine.apply(0.01, update_at(0, 4))


# --- evaluation and records -------------------------------------------------------------------------------------------


def test_evaluation_model_is_the_mean_and_has_no_side_effects() -> None:
    engine: Engine = packed_engine(packed_llama(3, seed=[1, 2, 3]), packed_config("one_peer_ring", 3))
    assert isinstance(engine, PackedEngine)
    before, state = engine.arena.parameters.clone(), torch.get_rng_state()
    for name, p in engine.evaluation_model().named_parameters():
        mean = np.mean([engine.worker_weights(i)[name].detach().numpy() for i in range(3)], axis=0)
        np.testing.assert_allclose(p.detach().numpy(), mean, rtol=1e-14)
    for worker, model in engine.worker_models():
        for name, p in model.named_parameters():
            assert torch.equal(p, engine.worker_weights(worker)[name])
    assert torch.equal(engine.arena.parameters, before) and torch.equal(torch.get_rng_state(), state)


def test_outcome_reports_phase_mixing_strength_and_consensus_distance() -> None:
    engine = packed_engine(packed_llama(4, seed=[1, 2, 3, 4]), packed_config(), gamma=lambda update: 1 / (1 + update))
    for t in range(3):
        engine.accumulate(packed_batch(8 * t, 8, 4), update_at(t, 8))
        details = engine.apply(0.01, update_at(t, 8)).details()
        x = engine.arena.parameters.numpy()
        distance = math.sqrt(((x - x.mean(0)) ** 2).sum(1).mean())
        assert details["mixing_gamma"] == 1 / (1 + t) and details["topology_phase"] == t % 2
        assert details["consensus_distance"] == pytest.approx(distance, rel=1e-12)
    distances = engine.consensus_distances()
    assert set(distances) == set(engine.arena.layout.slices)
    assert math.sqrt(sum(value**2 for value in distances.values())) == pytest.approx(distance, rel=1e-12)


# --- checkpoints ------------------------------------------------------------------------------------------------------


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["awc", "atc"])
@pytest.mark.parametrize("optim", [adamw(), accum_adamw(window=3)])
@pytest.mark.parametrize("stop", [0, 1, 2, 3])
@pytest.mark.parametrize("batch_workers", [True, False])
def test_mid_update_resume_is_bitwise_exact(scheme: str, optim: Any, stop: int, batch_workers: bool) -> None:
    def fresh() -> PackedEngine:
        return packed_engine(packed_llama(4), packed_config(scheme=scheme), optim=optim, batch_workers=batch_workers)

    def run(engine: PackedEngine, start: int, end: int, *, is_half_done: bool = False) -> None:
        for t in range(start, end):
            if not (is_half_done and t == start):
                engine.accumulate(packed_batch(16 * t, 8, 4), update_at(t, 16))
            engine.accumulate(packed_batch(16 * t + 8, 8, 4), update_at(t, 16))
            engine.apply(0.01 * (1 - t / 10), update_at(t, 16))

    uninterrupted = fresh()
    run(uninterrupted, 0, 4)
    first, second = fresh(), fresh()
    run(first, 0, stop)
    first.accumulate(packed_batch(16 * stop, 8, 4), update_at(stop, 16))
    second.load_state_dict(copy.deepcopy(first.state_dict()))
    run(second, stop, 4, is_half_done=True)
    assert bitwise_equal(second.state_dict(), uninterrupted.state_dict())


def test_state_holds_each_storage_once_and_loads_in_place() -> None:
    engine = packed_engine(packed_llama(2), packed_config(num_workers=2))
    pointers = [engine.arena.parameters.data_ptr(), *(s.data_ptr() for s in engine.optimizers.storages.values())]
    state = engine.state_dict()
    assert set(state) == {"layout", "matrices", "parameters", "optimizer", "diverged", "accumulated"}
    assert set(state["optimizer"]["storages"]) == {"exp_avg", "exp_avg_sq"} and state["accumulated"] is None
    engine.load_state_dict(copy.deepcopy(state))
    engine.arena.check()
    assert pointers == [
        engine.arena.parameters.data_ptr(),
        *(s.data_ptr() for s in engine.optimizers.storages.values()),
    ]
    engine.accumulate(packed_batch(0, 4, 2), update_at(0, 4))
    assert set(engine.state_dict()["accumulated"]) == {"gradients", "loss_sums", "counts"}


def _other_layout(state: dict[str, Any]) -> None:
    state["layout"] = packed_engine(_wider(), packed_config(num_workers=2)).arena.layout.to_json()


def _wider() -> Any:
    from llama_c4.model.llama import build_model
    from tests.tiny_llama import llama_config

    config = llama_config(intermediate_size=24)
    return build_model(
        config, seed=1, device="cpu", dtype=torch.float64, attention="reference", loss="plain", num_workers=2
    )


def _one_row(state: dict[str, Any]) -> None:
    state["parameters"] = state["parameters"][:1]


def _rounded(state: dict[str, Any]) -> None:
    state["optimizer"]["storages"]["exp_avg"] = state["optimizer"]["storages"]["exp_avg"].float()


def _other_rule(state: dict[str, Any]) -> None:
    state["optimizer"]["name"] = "AccumAdamW"


def _too_few_counts(state: dict[str, Any]) -> None:
    state["optimizer"]["counts"] = [3]


def _half_counts(state: dict[str, Any]) -> None:
    state["optimizer"]["counts"] = [1.5, 2]


def _other_matrices(state: dict[str, Any]) -> None:
    state["matrices"] = packed_engine(packed_llama(2), packed_config("identity", 2)).state_dict()["matrices"]


def _lost_moment(state: dict[str, Any]) -> None:
    del state["optimizer"]["storages"]["exp_avg_sq"]


@pytest.mark.parametrize(
    "damage",
    [_other_layout, _one_row, _rounded, _other_rule, _too_few_counts, _half_counts, _lost_moment, _other_matrices],
)
def test_mismatched_state_is_rejected_without_changes(damage: Any) -> None:
    engine = packed_engine(packed_llama(2), packed_config(num_workers=2))
    engine.accumulate(packed_batch(0, 4, 2), update_at(0, 4))
    engine.apply(0.01, update_at(0, 4))
    state = copy.deepcopy(engine.state_dict())
    damage(state)
    before = copy.deepcopy(engine.state_dict())
    with pytest.raises(CheckpointError):
        engine.load_state_dict(state)
    assert bitwise_equal(engine.state_dict(), before)


def test_model_detached_from_its_arena_is_rejected() -> None:
    engine = packed_engine(packed_llama(2), packed_config(num_workers=2))
    state = {name: p.detach().clone() for name, p in engine.arena.model.named_parameters()}
    engine.arena.model.load_state_dict(state, assign=True)
    with pytest.raises(RuntimeError, match="arena"):
        engine.accumulate(packed_batch(0, 4, 2), update_at(0, 4))


@release_after_first_case
@pytest.mark.slow
@needs_compiler
@pytest.mark.parametrize("batch_workers", [True, False])
def test_compiled_matches_eager_and_compiles_once(
    batch_workers: bool,
) -> None:
    torch._dynamo.reset()
    torch._dynamo.utils.counters.clear()
    rows: list[Tensor] = []
    for mode in (None, "default"):
        engine = packed_engine(
            packed_llama(2, seed=[1, 2], attention="auto", dtype=torch.float32),
            packed_config(num_workers=2),
            optim=adamw(lr=(0.01, 0.02)),
            gamma=lambda update: 1 / (1 + update),
            compile_mode=mode,
            precision="float32",
            batch_workers=batch_workers,
        )
        graphs = []
        for t, blocks in enumerate((4, 2, 4, 4, 4, 2)):
            engine.accumulate(packed_batch(4 * t, blocks, 2), update_at(t, blocks))
            engine.apply(0.02 / (1 + t), update_at(t, blocks))
            graphs.append(torch._dynamo.utils.counters["stats"]["unique_graphs"])
        assert set(graphs) == {graphs[0]}
        rows.append(engine.arena.parameters.clone())
    assert graphs[0] == 1  # one graph for all workers, even if they run sequentially
    torch.testing.assert_close(rows[0], rows[1], rtol=2e-4, atol=2e-5)
