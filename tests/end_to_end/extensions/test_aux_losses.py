"""Auxiliary losses change the gradient as in a plain PyTorch loop, and never a reported loss."""

from pathlib import Path

import pytest
import torch
import torch.nn.functional as F

from llama_c4.config.errors import TrainingError
from llama_c4.data.batch import IGNORE_INDEX
from llama_c4.run.build import build_run_model, build_training_stream, set_up_run
from llama_c4.run.checks.data import open_run_cache
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.trainer.aux_losses import AuxLoss, AuxLosses
from tests.end_to_end.extensions.plugins import NormPenalty, z_loss
from tests.end_to_end.runs import final_parts, records

PLUGINS = "tests.end_to_end.extensions.plugins"
Z_LOSS = [f"+aux_losses.z._target_={PLUGINS}.z_loss", "+aux_losses.z.weight=0.1"]
PENALTY = [f"+aux_losses.penalty._target_={PLUGINS}.NormPenalty"]
SGD = [
    "optim=sgd", "optim.lr=0.1", "optim.weight_decay=0", "optim.grad_clip=null", "lr_schedule=constant",
    "lr_schedule.warmup_steps=0", "training.total_tokens=384", "training.epoch_tokens=384", "logging.log_every=1",
    "runtime.precision=float64", "logging.progress=off",
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(
    "losses",
    [
        pytest.param([*Z_LOSS, *PENALTY], id="logits"),
        pytest.param(PENALTY, id="no logits", marks=pytest.mark.slow),
        pytest.param([*Z_LOSS, *PENALTY, "runtime.recompute=true"], id="recompute", marks=pytest.mark.slow),
    ],
)
def test_training_matches_a_plain_loop(micro, losses):
    config = compose_config([*micro, *SGD, *losses])
    assert run_training(config) == 0
    folder = Path(config.run.output_dir) / "micro"

    runtime = set_up_run(config)[1]
    model = build_run_model(config, runtime)
    stream = build_training_stream(config, open_run_cache(config), build_run_plan(config), runtime)
    optimizer, cross_entropies, terms = torch.optim.SGD(model.parameters(), lr=0.1), [], []
    for step in (1, 2, 3):
        batch = stream.batch(8 * (step - 1), 8)  # the run splits it into micro-batches of 3, 3 and 2
        logits = model(batch.tokens)
        cross_entropy = F.cross_entropy(logits.flatten(0, 1), batch.targets.flatten())
        added = {"penalty": NormPenalty()(model, step), "z": z_loss(logits, 0.1).mean()}
        added = {name: value for name, value in added.items() if name in config.aux_losses}
        optimizer.zero_grad()
        (cross_entropy + sum(added.values())).backward()
        optimizer.step()
        cross_entropies.append(cross_entropy.item())
        terms.append(
            {"kind": "aux_losses", "update": step, "targets": 128 * step} | {k: v.item() for k, v in added.items()}
        )
    stream.close()

    torch.testing.assert_close(final_parts(folder)["engine"]["model"], model.state_dict(), rtol=1e-10, atol=1e-13)
    assert [row["loss"] for row in records(folder) if row["kind"] == "train"] == pytest.approx(
        cross_entropies, rel=1e-12
    )
    assert [row for row in records(folder) if row["kind"] == "aux_losses"] == [pytest.approx(row) for row in terms]


@pytest.mark.slow
def test_validation_never_includes_an_auxiliary_loss(micro):
    reported = []
    for name, losses in {"without": [], "with": Z_LOSS}.items():
        config = compose_config([*micro, *SGD, "optim.lr=0", f"run.name={name}", *losses])
        assert run_training(config) == 0
        reported.append([row["loss"] for row in records(Path(config.run.output_dir) / name) if "loss" in row])
    assert reported[1] == pytest.approx(reported[0], rel=1e-12) and len(reported[0]) == 5


@pytest.mark.slow
def test_a_loss_that_the_model_returns_is_trained_or_reported_as_unused(micro):
    base = [*(o for o in micro if not o.startswith("model")), *SGD, "model.context_length=16"]
    logs, weights = {}, {}
    router = f"aux_losses.router._target_={PLUGINS}.router_loss"
    cases = {"unused": [], "used": [router], "odd": [router, "model.extra=300", "model.softmax=true"]}
    for name, overrides in cases.items():
        config = compose_config([*base, f"model._target_={PLUGINS}.Routed", f"run.name={name}", *overrides])
        assert run_training(config) == 0
        folder = Path(config.run.output_dir) / name
        logs[name], weights[name] = (folder / "run.log").read_text(), final_parts(folder)["engine"]["model"]["weight"]
    assert "['aux_loss']" in logs["unused"] and "warning" not in logs["used"]
    assert "364 logits" in logs["odd"] and "softmax" in logs["odd"]
    shrinkage = (weights["used"].norm() / weights["unused"].norm()).item()
    assert shrinkage == pytest.approx((1 - 0.1 * 2 / 64**2) ** 3, abs=1e-6)


def test_a_per_token_loss_ignores_padding():
    model = torch.nn.Embedding(5, 5).double()
    tokens, targets = torch.tensor([[1, 2]]), torch.tensor([[3, IGNORE_INDEX]])
    losses = {"z": AuxLoss("z", lambda logits: z_loss(logits, 1.0), ("logits",))}
    AuxLosses(losses, model, cross_entropy=None, micro_batch_shape=(1, 2), compile_mode=None)(
        tokens, targets
    ).backward()
    row = model.weight[1].detach()
    expected = (1 + 2 * row.logsumexp(0)) * row.softmax(0) - F.one_hot(targets[0, 0], 5)
    torch.testing.assert_close(model.weight.grad[1], expected)
    assert not model.weight.grad[2].any()


@pytest.mark.slow
@pytest.mark.parametrize(("name", "expected"), [("detached", "no gradient"), ("per_logit", r"\[3, 16, 64\]")])
def test_a_result_that_cannot_be_used_stops_the_run_before_the_first_update(micro, name, expected):
    config = compose_config([*micro, *SGD, f"aux_losses.a._target_={PLUGINS}.{name}"])
    with pytest.raises(TrainingError, match=expected):
        run_training(config)
    assert records(Path(config.run.output_dir) / "micro") == []
