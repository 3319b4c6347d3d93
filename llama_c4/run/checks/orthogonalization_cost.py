"""Estimate the time that a Muon variant loses on a GPU by orthogonalizing in float32, and warn about it."""

import math
from pathlib import Path

from llama_c4.config.schema import MatrixConfig, RunConfig
from llama_c4.config.workers import select_worker
from llama_c4.model.family import get_family
from llama_c4.optim.build import plan_optimizers
from llama_c4.optim.muon import MATRIX_RULES
from llama_c4.optim.orthogonalization import count_step_flops
from llama_c4.run.checks.optimizer import build_model_without_storage
from llama_c4.run.hydra.job import find_active_job, scratch_job
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.distributed.torchrun_env import warn_once

FLOAT32_FLOPS_PER_SECOND = 67e12
"""The published float32 peak of a Hopper GPU (H100 SXM, H200, GH200), without TF32."""
TRAINING_FLOPS_PER_SECOND = 340e12
"""The model FLOP/s of bfloat16 training on a GH200: tiny-llm publishes 509,000 tokens/s for the 90m model."""
MIN_REPORTED_OVERHEAD = 0.01
MIN_REPORTED_SECONDS = 5e-4
"""Per update. Shorter matmuls are bound by their kernel launches, in any precision."""
_KEY = "optim.orthogonalize_in"


def warn_of_float32_orthogonalization(config: RunConfig, runtime: Runtime, folder: Path) -> None:
    """Warn if a bfloat16 run on a GPU orthogonalizes in float32, unless the user has overridden that setting."""
    if runtime.device.type != "cuda" or runtime.precision != "bfloat16":
        return
    if not isinstance(config.optim, MatrixConfig) or config.optim.orthogonalize_in != "float32":
        return
    if _KEY in config.run.overrides:
        return
    with scratch_job(find_active_job(folder)):
        flops = count_orthogonalization_flops(config)

    # Ranks split both kinds of work, and each packed worker does both, so the ratio depends on neither.
    batch_tokens = config.model_batch_sequences * config.model.context_length
    training_seconds = batch_tokens * get_family(config.model).flops_per_token / TRAINING_FLOPS_PER_SECOND
    float32_seconds = flops / FLOAT32_FLOPS_PER_SECOND
    overhead = float32_seconds / training_seconds
    if overhead < MIN_REPORTED_OVERHEAD or float32_seconds < MIN_REPORTED_SECONDS:
        return
    fix = f"{_KEY}=fastest"
    if config.runtime.precision != "fastest":
        fix = f"runtime.precision=fastest or {fix}"
    warn_once(
        f"{_KEY}=float32 makes each update of this bfloat16 run an estimated {overhead:.0%} slower "
        f"({flops / 1e12:.2g} TFLOP in float32 per {batch_tokens:,} tokens, at a GH200's published speeds). For new "
        f"runs, set {fix}, which changes the recipe. To keep float32 without this warning, set {_KEY}=float32."
    )


def count_orthogonalization_flops(config: RunConfig) -> int:
    """Count the FLOPs of orthogonalizing one model's matrices in one update. The optimizer must be a Muon variant."""
    optim = select_worker(config.optim, 0)
    assert isinstance(optim, MatrixConfig)
    rule_class = next(rule for rule in MATRIX_RULES if rule.name == optim.name)
    rule = rule_class(optim)  # type: ignore[arg-type]  # the name selects both types
    num_steps = len(rule.list_coefficients(rule.read_options()))
    main_plan, *_ = plan_optimizers(optim, build_model_without_storage(config))
    flops = 0
    for group in main_plan.groups:
        if group.options["role"] != "matrix":
            continue
        for info in group.members:
            short, long = sorted(info.shape[-2:])
            flops += num_steps * math.prod(info.shape[:-2]) * count_step_flops(short, long)
    return flops
