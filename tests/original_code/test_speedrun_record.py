"""The speedrun model and its optimizers give the values of the record's code. README.md describes their origin."""

import json
import math
from collections.abc import Mapping
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

from llama_c4.config.schema import RunConfig
from llama_c4.model.language_model import LanguageModel
from llama_c4.model.ops.attention import find_segment_starts
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.lr_schedule import build_lr_function, compute_momentum, rescale_steps
from llama_c4.optim.optimizer import set_lr
from llama_c4.run.build import build_exact_runtime, build_run_model
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config

REFERENCE = json.loads(Path(__file__).with_name("speedrun_record.json").read_text())
TOLERANCE = 1e-9
"""The limit for losses, and for tensors relative to their norm. Rounding errors in float64 stay far below it."""

WEIGHT_RANGES = {
    "scalars": (0.7, 0.3),
    "post_lambdas": (1, 0.3),
    "resid_lambdas": (1, 0.3),
    "mudd_b2": (4, 3),
    "mudd_gate_b2": (4, 3),
    "_mudd_gate_scale": (0.1, 0.02),
}
"""The center and the amplitude of a parameter's elements."""
DEFAULT_WEIGHT_RANGE = (0, 0.2)
PARAMETER_NUMBERS = {name: number for number, name in enumerate(sorted(REFERENCE["weights"]), start=1)}
GRADIENT_SCALE = 1000
"""Large gradients make ANVIL's epsilon negligible, which matters because ours is not rescaled for the mean loss."""


def generate_wave(stream: int, shape: tuple[int, ...]) -> Tensor:
    """Generate values in [-1, 1]: ((7919 n² + 104729 n) mod 1000003) / 500001 − 1, with n = index + 37 · stream."""
    n = torch.arange(math.prod(shape)) + 37 * stream
    residues = (7919 * n**2 + 104729 * n) % 1000003
    return (residues.double() / 500001 - 1).reshape(shape)


def generate_row() -> Tensor:
    """Generate 2,689 tokens in three documents. The second is longer than both windows and the segment cap."""
    row = (63 * (generate_wave(0, (2689,)) + 1)).floor().long()
    row[[0, 20, 2650]] = 127
    return row


def compose_reference_config(*changes: str) -> RunConfig:
    return compose_config([*REFERENCE["overrides"], "runtime.threads=1", *changes])


def build_reference_model(config: RunConfig) -> LanguageModel:
    """Build the model as a run does, and give it the weights of the reference."""
    model = build_run_model(config, build_exact_runtime(config), initialize=False)
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            center, amplitude = WEIGHT_RANGES.get(name, DEFAULT_WEIGHT_RANGE)
            parameter.copy_(center + amplitude * generate_wave(PARAMETER_NUMBERS[name], parameter.shape))
    return model


def copy_weights(model: nn.Module) -> dict[str, Tensor]:
    return {name: parameter.detach().clone() for name, parameter in model.named_parameters()}


def list_mismatches(tensors: Mapping[str, Tensor], expected: Mapping[str, list[float]]) -> list[str]:
    """Return the names of the tensors whose norm or projection on a wave differs, and print the largest difference."""
    assert tensors.keys() == expected.keys()
    errors = {}
    for name, tensor in tensors.items():
        direction = generate_wave(100 + PARAMETER_NUMBERS[name], tensor.shape)
        summary = torch.stack([tensor.norm(), (tensor * direction).sum()])
        expected_summary = torch.tensor(expected[name], dtype=torch.float64)
        expected_norm = expected_summary[0]
        errors[name] = float((summary - expected_summary).abs().max() / expected_norm)
    print(f"largest relative difference: {max(errors.values()):.1e}")
    return [name for name, error in errors.items() if not error <= TOLERANCE]


def measure_token_loss_error(model: LanguageModel) -> float:
    """Return the largest difference from the stored token losses, on the evaluation path."""
    row = generate_row()
    losses = model.token_losses(row[None, :-1], row[None, 1:])[0]
    expected = torch.tensor(REFERENCE["every_16th_loss"], dtype=torch.float64)
    error = float((losses[::16] - expected).abs().max())
    print(f"largest difference of a token's loss: {error:.1e}")
    return error


def list_update_mismatches(config: RunConfig) -> dict[str, list[str]]:
    """Apply the reference's gradients, and return the parameters that differ after each stored number of updates."""
    model = build_reference_model(config)
    initial_weights = copy_weights(model)
    plan = build_run_plan(config)
    optimizer = build_optimizer(config.optim, model, kernel="auto", num_updates=plan.num_updates)
    lr_function = build_lr_function(config.optim, config.lr_schedule, plan)

    mismatches = {}
    for index in range(plan.num_updates):
        update = plan.update(index)
        for name, parameter in model.named_parameters():
            stream = 1000 * update.number + PARAMETER_NUMBERS[name]
            parameter.grad = GRADIENT_SCALE * generate_wave(stream, parameter.shape)
        set_lr(optimizer, lr_function(update))
        optimizer.step()

        key = str(update.number)
        if key in REFERENCE["changes"]:
            changes = {name: weight - initial_weights[name] for name, weight in copy_weights(model).items()}
            mismatches[key] = list_mismatches(changes, REFERENCE["changes"][key])
    return mismatches


def test_generated_inputs_and_their_segments_match_the_original() -> None:
    config = compose_reference_config()
    assert list_mismatches(copy_weights(build_reference_model(config)), REFERENCE["weights"]) == []

    tokens = generate_row()[:-1]
    assert tokens[:8].tolist() == REFERENCE["first_tokens"]
    starts = find_segment_starts(tokens == config.model.document_begin, cap=config.model.segment_cap).unique()
    assert [*starts[1:].tolist(), len(tokens)] == REFERENCE["segment_ends"]


@pytest.mark.slow
def test_training_loss_and_gradients_match_the_record() -> None:
    model = build_reference_model(compose_reference_config())
    row = generate_row()
    targets = row[None, 1:]
    loss = model.loss_sum(row[None, :-1], targets) / targets.numel()
    loss.backward()

    assert loss.item() == pytest.approx(REFERENCE["mean_loss"], abs=TOLERANCE)
    gradients = {name: parameter.grad for name, parameter in model.named_parameters()}
    assert list_mismatches(gradients, REFERENCE["gradients"]) == []


@pytest.mark.slow
def test_token_losses_match_the_record() -> None:
    model = build_reference_model(compose_reference_config())
    assert measure_token_loss_error(model) <= TOLERANCE


@pytest.mark.slow
def test_window_shorter_by_one_position_does_not_match() -> None:
    model = build_reference_model(compose_reference_config("model.long_window.positions=1407"))
    assert measure_token_loss_error(model) > 1000 * TOLERANCE


def test_learning_rate_and_momentum_schedules_match_the_record() -> None:
    config = compose_reference_config()
    plan = build_run_plan(config)
    indices = range(plan.num_updates)

    lr_function = build_lr_function(config.optim, config.lr_schedule, plan)
    multipliers = [lr_function(plan.update(index)) / config.optim.lr for index in indices]
    assert multipliers == pytest.approx(REFERENCE["lr_multipliers"], abs=TOLERANCE)

    optim = rescale_steps(config.optim, plan.num_updates)
    momenta = [compute_momentum(index, optim) for index in indices]
    assert momenta == pytest.approx(REFERENCE["momenta"], abs=TOLERANCE)


@pytest.mark.slow
def test_anvil_and_adam_updates_match_the_record() -> None:
    assert list_update_mismatches(compose_reference_config()) == {"1": [], "17": [], "40": []}


@pytest.mark.slow
def test_slightly_lower_weight_decay_of_the_head_does_not_match() -> None:
    config = compose_reference_config("optim.adam.lm_head.weight_decay=0.745")
    assert list_update_mismatches(config)["40"] == ["lm_head"]
