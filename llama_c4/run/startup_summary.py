"""The summary that a run logs before its first update: model, budget, resolved settings, data and warm-up."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

from llama_c4.config.formatting import format_count
from llama_c4.config.schema import CustomScheduleConfig, LlamaConfig, RunConfig
from llama_c4.config.workers import num_workers
from llama_c4.data.cache import describe_cache
from llama_c4.model.accounting import num_budget_parameters, num_parameters
from llama_c4.model.ops.linear import cpu_supports_bfloat16
from llama_c4.optim.lr_schedule import compute_warmup_tokens
from llama_c4.run.build import resolve_micro_batch_size
from llama_c4.run.estimate import resolve_loss_backend
from llama_c4.run.probes import SharedContext
from llama_c4.runtime.device_and_precision import Runtime


def describe_run(config: RunConfig, shared: SharedContext, run_dir: Path) -> Iterator[str]:
    """Yield the lines of the summary, including a warning if the warm-up takes more than half of the run."""
    plan, runtime = shared.plan, shared.runtime
    parameters, workers = num_parameters(config.model), num_workers(config.topology)
    worker_prefix = "" if workers is None else f"{format_count(workers, 'worker')} of "
    ranks = runtime.ranks
    world = f", on each of {ranks.size} ranks ({format_count(len(set(ranks.hosts)), 'host')})" if ranks.size > 1 else ""
    yield (
        f"{run_dir}: {worker_prefix}{parameters:,} parameters, {plan.total_targets:,} targets in "
        f"{format_count(plan.num_updates, 'update')} and {format_count(plan.num_epochs, 'epoch')}, on "
        f"{runtime.device} in {runtime.precision} with {format_count(runtime.threads, 'thread')}{world}"
    )
    if shared.cache.train.padding_id is not None:
        yield "the budget and `targets` include padding; `unpadded_targets`, losses and throughput do not"
    yield from describe_budget(config)
    yield from runtime.notes
    yield _describe_runtime(config, runtime)

    fixed_tokens, total_targets = config.data.fixed_tokens, plan.total_targets
    passes = total_targets / max(1, shared.cache.train.num_tokens)
    usage = f"{100 * passes:.3g}% of the training tokens" if passes <= 1 else f"the training tokens {passes:.2f} times"
    if fixed_tokens is not None:
        usage = f"a fixed set (the first {fixed_tokens:,} targets) {total_targets / fixed_tokens:.4g} times"
    yield f"{describe_cache(shared.cache)}; training reads {usage}"

    if isinstance(config.lr_schedule, CustomScheduleConfig):
        return
    batch_tokens = plan.batch_blocks * plan.context_length
    warmup = compute_warmup_tokens(config.lr_schedule, batch_tokens=batch_tokens, total_targets=total_targets)
    if 2 * warmup > total_targets:
        problem = f"the warm-up takes {float(warmup / total_targets):.0%} of the run"
        if warmup > total_targets:
            problem = (
                f"the run ends during its warm-up, at {float(total_targets / warmup):.0%} of the peak learning rate"
            )
        yield f"warning: {problem}; lower lr_schedule.warmup_steps or raise the budget"


def describe_budget(config: RunConfig) -> Iterator[str]:
    """Yield a line for each way in which a Llama's options affect a budget that is given per parameter."""
    model, per_parameter = config.model, config.training.tokens_per_parameter
    if not isinstance(model, LlamaConfig) or per_parameter is None:
        return
    setting, counted = f"training.tokens_per_parameter={per_parameter:g}", num_budget_parameters(model)
    uncounted = {"the untied head": not model.tie_embeddings, "the QK-norm scales": model.qk_norm}
    if parts := " and ".join(part for part, is_present in uncounted.items() if is_present):
        yield f"{setting} counts {counted:,} parameters, without {parts}"
    if model.hidden_size % model.num_heads:  # no model with default heads exists to compare with
        return
    default = num_budget_parameters(dataclasses.replace(cast("Any", model), num_kv_heads=None, head_dim=None))
    if counted != default:
        heads = {"num_kv_heads": model.num_kv_heads, "head_dim": model.head_dim}
        overrides = " and ".join(f"model.{name}={value}" for name, value in heads.items() if value)
        yield (
            f"with {overrides}, {setting} gives {abs(counted / default - 1):.1%} "
            f"{'fewer' if counted < default else 'more'} targets than with the default heads; set "
            "training.total_tokens to compare at equal budgets"
        )


def _describe_runtime(config: RunConfig, runtime: Runtime) -> str:
    """Format the resolved values of the performance settings."""
    compiled = "false" if runtime.compile_mode is None else f"true ({runtime.compile_mode})"
    micro_batch_size = resolve_micro_batch_size(config, runtime.ranks)
    line = (
        f"micro-batches of {micro_batch_size} x {config.model.context_length}, runtime.compile={compiled}, "
        f"loss={resolve_loss_backend(config, runtime.device.type)}, allocator={runtime.allocator}, mkl={runtime.mkl}"
    )
    if runtime.device.type == "cuda":
        line += f", cuda_graph={str(runtime.cuda_graph).lower()}"
    if num_workers(config.topology) is not None:
        line += f", batch_workers={str(runtime.batch_workers).lower()}"
    if runtime.device.type == "cpu" and runtime.precision == "float32" and cpu_supports_bfloat16():
        line += "; this CPU supports bfloat16: runtime.precision=bfloat16 is faster, but changes the recipe"
    return line
