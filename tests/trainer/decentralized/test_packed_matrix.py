"""Packed workers with a matrix optimizer match a plain loop over separate models with separate optimizers."""

from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import torch
from torch.nn.utils import clip_grad_norm_, parameters_to_vector, vector_to_parameters

from llama_c4.config.errors import CheckpointError
from llama_c4.config.schema import OuterConfig
from llama_c4.model.llama import Llama, build_model
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.optimizer import set_lr
from llama_c4.trainer.cuda_graphs import GraphedPackedEngine
from llama_c4.trainer.decentralized.packed import PackedEngine
from tests.optim.cases import optim_config
from tests.tiers import slow_after_first_case
from tests.tiny_llama import llama_config
from tests.tiny_packed import packed_batch, packed_config, packed_engine, packed_llama, update_at
from tests.trainer.fake_capture import FakeCapture

N, NUM_UPDATES, LRS = 3, 6, (0.02, 0.01, 0.005)
SETTINGS = [
    *("optim.grad_clip=0.5", "optim.embedding.lr_ratio=0.5", "optim.norms.lr_ratio=2", "optim.down_lr_ratio=1.5"),
    *("optim.groups.head.lr_ratio=0.25", "optim.groups.up.pattern=*.w_up.*", "optim.groups.up.lr=0.003"),
]
TOPOLOGIES = {
    "awc": packed_config("one_peer_ring", N, scheme="awc"),
    "atc": packed_config("one_peer_ring", N, scheme="atc"),
    "diloco": packed_config("complete", N, scheme="atc", local_steps=2, outer=OuterConfig(lr=0.7, momentum=0.9)),
}


def build_untied_llama(num_workers: int | None = None) -> Llama:
    options: dict[str, Any] = {"device": "cpu", "dtype": torch.float64, "attention": "reference", "loss": "plain"}
    return build_model(llama_config(tie_embeddings=False), seed=42, num_workers=num_workers, **options)


def train_packed(engine: PackedEngine) -> None:
    for t in range(NUM_UPDATES):
        engine.accumulate(packed_batch(2 * N * t, 2 * N, N), update_at(t, 2 * N))
        engine.apply(max(LRS) * (1 - t / 10), update_at(t, 2 * N))


def train_separate_models(optim: Any, method: str) -> list[Llama]:
    """Train N ordinary models. DiLoCo's outer optimizer is torch's SGD on the pseudo-gradient."""
    models = [build_untied_llama() for _ in range(N)]
    optimizers = [build_optimizer(replace(optim, lr=lr), m, kernel="plain") for m, lr in zip(models, LRS, strict=True)]
    center = parameters_to_vector(models[0].parameters()).detach()
    outer = torch.optim.SGD([center], lr=0.7, momentum=0.9, nesterov=True)

    def read() -> torch.Tensor:
        return torch.stack([parameters_to_vector(model.parameters()).detach() for model in models])

    def write(rows: torch.Tensor) -> None:
        for model, row in zip(models, rows, strict=True):
            vector_to_parameters(row.clone(), model.parameters())

    for t in range(NUM_UPDATES):
        batch, shift = packed_batch(2 * N * t, 2 * N, N), -1 if t % 2 else 1
        for model, tokens, targets in zip(models, batch.tokens, batch.targets, strict=True):
            model.zero_grad()
            torch.nn.functional.cross_entropy(model(tokens).flatten(0, 1), targets.flatten()).backward()
            clip_grad_norm_(model.parameters(), optim.grad_clip)
        if method == "awc":
            write((read() + read().roll(shift, dims=0)) / 2)
        for optimizer, lr in zip(optimizers, LRS, strict=True):
            set_lr(optimizer, lr * (1 - t / 10))
            optimizer.step()
        if method == "atc":
            write((read() + read().roll(shift, dims=0)) / 2)
        if method == "diloco" and t % 2:
            center.grad = center - read().mean(dim=0)
            outer.step()
            write(center.expand(N, -1))
    return models


@slow_after_first_case
@pytest.mark.parametrize("name", ["muon", "normuon", "anvil"])
def test_gossip_and_diloco_match_separate_models(name: str) -> None:
    optim = optim_config(name, *SETTINGS)
    for method, topology in TOPOLOGIES.items():
        options: dict[str, Any] = {"kernel": "plain" if method == "atc" else "auto", "batch_workers": method != "awc"}
        engine = packed_engine(build_untied_llama(N), topology, optim=replace(optim, lr=LRS), **options)
        train_packed(engine)
        for worker, model in enumerate(train_separate_models(optim, method)):
            torch.testing.assert_close(engine.worker_weights(worker), model.state_dict(), rtol=0, atol=1e-11)


@pytest.mark.slow
def test_a_cuda_graph_leaves_out_the_step() -> None:
    """The momentum schedule runs on the host, so a replayed step would repeat the captured momentum."""
    capture, options = FakeCapture(), {"optim": optim_config("anvil"), "kernel": "auto", "is_asynchronous": True}
    eager, graphed = (
        packed_engine(packed_llama(N), TOPOLOGIES["awc"], kind=kind, **options)
        for kind in (PackedEngine, partial(GraphedPackedEngine, record=capture))
    )
    train_packed(eager)
    train_packed(graphed)
    assert capture.count > 0 and graphed.graph_key(update_at(0, 2 * N)) is None
    assert torch.equal(graphed.arena.parameters, eager.arena.parameters)


@pytest.mark.slow
def test_moments_are_stored_only_for_the_tensors_that_use_them() -> None:
    engine = packed_engine(packed_llama(N), TOPOLOGIES["awc"], optim=optim_config("muon"))
    sizes = {name: columns.size for name, columns in engine.arena.layout.slices.items()}
    num_adam_values = sum(size for name, size in sizes.items() if "norm" in name or "embedding" in name)
    assert sum(s.numel() for s in engine.optimizers.storages.values()) == N * (sum(sizes.values()) + num_adam_values)


@pytest.mark.slow
def test_a_state_without_one_moment_is_rejected() -> None:
    engine = packed_engine(packed_llama(N), TOPOLOGIES["awc"], optim=optim_config("normuon"))
    state, key = engine.state_dict(), "lane_energy/layers.0.ffn.w_up.weight"
    state["optimizer"]["storages"] = {name: s for name, s in engine.optimizers.storages.items() if name != key}
    with pytest.raises(CheckpointError, match=f"moments differ: {key}"):
        engine.load_state_dict(state)
