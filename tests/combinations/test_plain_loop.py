"""Whole runs match an independent training loop, written with transformers and torch.optim.

The loop takes only its tokens and its unscaled initial weights from llama_c4. It has its own schedule, batches and
weight average, and it writes muP and CompleteP with explicit multipliers.
"""

import copy
import itertools
import math
from typing import Any

import pytest
import torch
from torch import nn

import llama_c4
from tests.combinations.features import Row, build_overrides, format_row
from tests.combinations.runs import (
    ROUNDING,
    compute_loss,
    export_to_transformers,
    locate,
    read_losses,
    reserve_folder,
    train,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]

LENGTH = 16
BATCH_SEQUENCES = 4
EPOCH_SEQUENCES = 22  # five whole batches and a shortened one
TOTAL_SEQUENCES = 220
EMA_HALF_LIFE = 0.3  # as a fraction of the updates so far
RATIOS = {"off": (1, 1), "mup": (2, 1), "completep": (4, 2)}
"""Level of `scaling` → the model's width and depth relative to its base model."""

OPTIONS = {"untied": "on", "gqa": "on", "qk_norm": "on"}
FIXED_ROWS = [
    {"precision": "float32", "scaling": "off"},
    {"precision": "bfloat16", "scaling": "mup"},
    {"precision": "float32", "scaling": "completep", **OPTIONS},
]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    rows = FIXED_ROWS
    if metafunc.config.getoption("--all-pairs") is not None:
        choices = itertools.product(["float32", "bfloat16"], RATIOS, [{}, OPTIONS])
        rows = [{"precision": precision, "scaling": scaling, **options} for precision, scaling, options in choices]
    metafunc.parametrize("row", rows, ids=format_row)


def scale_model(model: nn.Module, width_ratio: int, depth_ratio: int) -> None:
    """Rescale the initial weights, and add the multipliers of the residual branches and the logits."""
    for name, module in model.named_modules():
        if name.endswith("_proj"):
            module.weight.data /= math.sqrt(width_ratio)
        if name.endswith(("o_proj", "down_proj")):
            module.weight.data *= math.sqrt(depth_ratio)  # the initial scale is that of the base depth
            module.register_forward_hook(lambda module, inputs, output: output / depth_ratio)
    model.lm_head.register_forward_hook(lambda module, inputs, output: output / width_ratio)


def build_optimizer(model: nn.Module, width_ratio: int, depth_ratio: int) -> torch.optim.AdamW:
    groups = []
    for name, parameter in model.named_parameters():
        peak_lr = 0.01
        weight_decay = 0.1 if parameter.dim() > 1 else 0.0
        eps = 1e-8
        if "_proj" in name:
            peak_lr /= width_ratio
            weight_decay *= width_ratio
        if not name.endswith(("q_norm.weight", "k_norm.weight")):
            eps /= width_ratio
        if ".layers." in name:
            eps /= depth_ratio
        groups.append({"params": [parameter], "peak_lr": peak_lr, "weight_decay": weight_decay, "eps": eps})
    return torch.optim.AdamW(groups, betas=(0.9, 0.98))


def compute_lr_factor(progress: float) -> float:
    """Warm up over 5% of the tokens, then follow a cosine to a tenth of the peak."""
    if progress < 0.05:
        return progress / 0.05
    decay_progress = (progress - 0.05) / 0.95
    return 0.55 + 0.45 * math.cos(math.pi * decay_progress)


def run_plain_loop(model: nn.Module, cache: Any, row: Row, max_norm: float | None) -> dict[tuple[str, int, str], float]:
    """Train a transformers model, and return its losses with the keys of `read_losses`."""
    ratios = RATIOS[row["scaling"]]
    scale_model(model, *ratios)
    optimizer = build_optimizer(model, *ratios)
    average = copy.deepcopy(model)
    autocast = torch.autocast("cpu", enabled=row["precision"] == "bfloat16")
    boundaries = [index for index in range(TOTAL_SEQUENCES + 1) if index % EPOCH_SEQUENCES % BATCH_SEQUENCES == 0]

    losses = {}
    model.train()
    for update, (start, end) in enumerate(itertools.pairwise(boundaries), start=1):
        with autocast:
            loss = compute_loss(model, cache.train, LENGTH, start * LENGTH, end * LENGTH)
        losses["train", update, "loss"] = loss.item()
        loss.backward()
        if max_norm is not None:
            nn.utils.clip_grad_norm_(model.parameters(), max_norm)
        for group in optimizer.param_groups:
            group["lr"] = group["peak_lr"] * compute_lr_factor(end / TOTAL_SEQUENCES)
        optimizer.step()
        optimizer.zero_grad()

        decay = 0.5 ** (1 / (EMA_HALF_LIFE * update)) if update > 1 else 0.0
        for averaged, parameter in zip(average.parameters(), model.parameters(), strict=True):
            averaged.data.lerp_(parameter.data, 1 - decay)

    with autocast:
        losses["final_validation", update, "loss"] = compute_loss(model, cache.validation, LENGTH).item()
        losses["final_validation", update, "ema_loss"] = compute_loss(average, cache.validation, LENGTH).item()
    return losses


def test_sixty_updates_match_a_plain_loop(row: Row) -> None:
    # Explicit multipliers change the gradient norm, so only the unscaled model is clipped.
    max_norm = 1.0 if row["scaling"] == "off" else None
    recipe = [
        f"training.epoch_tokens={EPOCH_SEQUENCES * LENGTH}",
        "training.epoch_boundary=exact",
        f"training.ema_half_life={EMA_HALF_LIFE}",
        "training.micro_batch_size=3",
        "lr_schedule=cosine_5pct",
        "lr_schedule.warmup_steps=null",
        "data.shuffle_blocks=false",
        "optim.beta2=0.98",
        f"optim.grad_clip={max_norm or 'null'}",
        "logging.log_every=1",
    ]
    overrides = build_overrides(row, *recipe, f"training.total_tokens={TOTAL_SEQUENCES * LENGTH}")
    trained = llama_c4.train(llama_c4.compose(*overrides, *locate(reserve_folder())))
    unscaled_row = row | {"scaling": "off"}
    untrained = train(build_overrides(unscaled_row, *recipe, f"training.total_tokens={LENGTH}", "optim.lr=0"))

    expected = run_plain_loop(export_to_transformers(untrained), llama_c4.load(trained).cache, row, max_norm)
    recorded = read_losses(trained)
    actual = {key: recorded[key] for key in expected}
    assert actual == pytest.approx(expected, abs=3 * ROUNDING[row["precision"]])  # rounding errors grow with updates
