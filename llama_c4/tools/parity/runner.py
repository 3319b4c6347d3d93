"""Implementation of `llama-c4 parity`: train a few updates with each available implementation and compare them.

A trace holds the losses, the first gradient and the final weights of one configuration. Traces use the real training
engine, and the same random tokens for every implementation. Two traces should therefore differ only by rounding; a
larger difference indicates a bug.

Notation: N = number of workers (usually 1), D = number of parameters, T = context length.
"""

import math
import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Any, Literal

import torch
from torch import Tensor

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import CustomModelConfig, LlamaSubclassConfig, RunConfig
from llama_c4.config.workers import num_workers
from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.log import get_logger, log_once
from llama_c4.model.family import get_family
from llama_c4.model.probe_pass import NEGLIGIBLE_SHARE
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.run.build import build_engine, count_micro_step_sequences, resolve_micro_batch_size, set_up_run
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.checks.model import check_custom_model
from llama_c4.run.checks.shortcuts import ALL_SHORTCUTS, check_shortcuts
from llama_c4.run.compose import compose_config
from llama_c4.runtime.compilation import CompilationError
from llama_c4.runtime.device_and_precision import Precision, Runtime, build_runtime, resolve_device_type
from llama_c4.runtime.seeding import make_generator
from llama_c4.runtime.torch_modes import disable_tf32
from llama_c4.tools.parity.cases import (
    AMPLIFIED_TOLERANCES,
    CASES,
    FLOAT32_ORTHOGONALIZATION,
    NUM_SEQUENCES,
    NUM_UPDATES,
    NUM_WORKERS,
    PLAIN_OVERRIDES,
    TOLERANCES,
    UPDATE_GROUPS,
    UPDATE_TOLERANCES,
    Differences,
    ParityCase,
)
from llama_c4.tools.parity.transformers_engine import build_transformers_engine
from llama_c4.trainer.decentralized.packed import PackedEngine
from llama_c4.trainer.engine import Engine
from llama_c4.training_plan import Progress, TrainingPlan

ALLOWED_KEYS = ("model", "optim", "runtime=", "runtime.device=", "runtime.precision=", "runtime.threads=")
"""Prefixes of the overrides that the command accepts. The parity cases set everything else."""
ROW_FORMAT = "{:26s} {:12s} {:10s} {:>8s} {:>8s} {:>8s} {:>8s}   {:24s} {}"
Tensors = Mapping[str, Tensor]
"""Tensors keyed by llama_c4's parameter names."""
Build = Callable[[RunConfig, Runtime, TrainingPlan], Engine]

logger = get_logger(__name__)


def run_parity(overrides: Sequence[str], *, skip: Collection[str] = ()) -> int:
    """Run each parity case and print one table row for it.

    Args:
        overrides: Overrides of the model, optimizer, device and precision.
        skip: Groups of cases to skip.

    Returns:
        0, or 1 if a case exceeds its tolerances, crashes or fails to compile.

    Raises:
        ConfigError: An override is invalid or not accepted by this command.
    """
    if unsupported := [override for override in overrides if not override.startswith(ALLOWED_KEYS)]:
        hint = f"parity accepts only {', '.join(ALLOWED_KEYS)} and sets the rest itself. Remove this override."
        raise ConfigError(*(f"{override}: {hint}" for override in unsupported))

    headings = ("case", "reference", "precision", "loss", "gradient", "tensor", "weights", "tolerances", "ok")
    print(ROW_FORMAT.format(*headings), flush=True)
    tracer = _CaseTracer(overrides)
    outcomes: Counter[str] = Counter()
    for case in CASES:
        if case.kind == "subclass" and not tracer.is_subclass:
            continue
        if case.group in skip or (case.group == "flex" and "attention" in skip):
            outcomes["skipped"] += 1
            continue
        line, outcome = _compare(case, tracer)
        print(line, flush=True)
        outcomes[outcome] += 1

    print("Values are relative differences after two updates. docs/appendix/methods.md explains the tolerances.")
    print(", ".join(f"{outcomes[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped")))
    return 1 if outcomes["failed"] else 0


def _compare(case: ParityCase, tracer: _CaseTracer) -> tuple[str, Literal["passed", "failed", "skipped", "unbounded"]]:
    """Train a case's implementation and its reference, and return the output line and the outcome."""
    labels = f"{case.label:26s} {case.reference_label:12s}"
    try:
        if case.kind == "full_size":
            case = replace(case, shared_overrides=(*case.shared_overrides, *tracer.list_full_size_overrides()))
        variant = tracer.trace_variant(case)
        reference = tracer.trace_reference(case)
    except CompilationError as error:  # not an optional feature: compilation is the default on a GPU
        return f"{labels} NO: {error} (--skip {case.group} omits this row)", "failed"
    except ConfigError as error:
        return f"{labels} cannot run here: {error.messages[0]}", "skipped"
    except torch.OutOfMemoryError:
        return f"{labels} cannot run here: the GPU has too little free memory", "skipped"
    except Exception as error:  # a broken kernel or an error in the user's class must not stop the other cases
        message = str(error).strip() or type(error).__name__
        return f"{labels} NO: {message.splitlines()[0]}", "failed"

    differences = variant.compute_differences(reference)
    precision = variant.precision if case.is_bounded else reference.precision
    cells = [case.label, case.reference_label, precision]
    cells += [f"{difference:.1e}" for difference in differences]
    if not case.is_bounded:
        return ROW_FORMAT.format(*cells, "not checked", ""), "unbounded"

    # transformers computes norms and RoPE tables in float32, even in a float64 model.
    is_hf_float64 = case.kind == "transformers" and precision == "float64"
    tolerances_by_precision = UPDATE_TOLERANCES if case.group in UPDATE_GROUPS else TOLERANCES
    tolerances = tolerances_by_precision["float32" if is_hf_float64 else precision]
    if tracer.has_custom_optimizer and case.group not in UPDATE_GROUPS:
        # It may amplify rounding without bound, as SOAP does with the arbitrary eigenvectors of a singular matrix.
        tolerances = (*tolerances[:3], math.inf)
    tolerance_text = " ".join(f"{tolerance:.0e}" for tolerance in tolerances)
    if _is_within(differences, tolerances):
        return ROW_FORMAT.format(*cells, tolerance_text, "yes"), "passed"

    is_amplified = tracer.may_orthogonalize_in_bfloat16 and FLOAT32_ORTHOGONALIZATION not in case.shared_overrides
    if is_amplified and _is_within(differences, AMPLIFIED_TOLERANCES):
        first_line = ROW_FORMAT.format(*cells, f"repeated with {FLOAT32_ORTHOGONALIZATION}:", "")
        in_float32 = replace(case, shared_overrides=(*case.shared_overrides, FLOAT32_ORTHOGONALIZATION))
        line, outcome = _compare(in_float32, tracer)
        return f"{first_line}\n{line}", outcome
    return ROW_FORMAT.format(*cells, tolerance_text, "NO"), "failed"


def _is_within(differences: Differences, tolerances: Differences) -> bool:
    return all(difference <= tolerance for difference, tolerance in zip(differences, tolerances, strict=True))


class _CaseTracer:
    """Trains both sides of each case and returns their traces (losses, gradient, weights). Caches the references."""

    def __init__(self, overrides: Sequence[str]) -> None:
        self._overrides = overrides
        user_overrides = list(overrides)
        if not any(re.match(r"\+*model=", override) for override in overrides):
            user_overrides.insert(0, "model=tiny")
        model = compose_config(user_overrides).model
        self.is_subclass = isinstance(model, LlamaSubclassConfig)
        if isinstance(model, CustomModelConfig) and not self.is_subclass:
            raise ConfigError(
                f"model._target_={model.class_path}: parity compares the implementations of the built-in models and of "
                "subclasses of Llama, and any other model has only one. Remove the model's settings."
            )

        batch_tokens = NUM_SEQUENCES * model.context_length
        budget = [f"training.batch_tokens={batch_tokens}", f"training.micro_batch_size={NUM_SEQUENCES}"]
        budget += [f"training.total_updates={NUM_UPDATES}", f"training.epoch_updates={NUM_UPDATES}"]
        defaults = ["data=markov", "lr_schedule=constant", "lr_schedule.warmup_steps=1", "runtime.precision=float32"]
        self._common = [*budget, *defaults, *user_overrides]

        self._cached_reference = cache(lambda base, worker: trace_losses(self._compose(*base), worker=worker))
        config = self._compose()
        self.has_custom_optimizer = config.optim.name == "custom"
        self.may_orthogonalize_in_bfloat16 = getattr(config.optim, "orthogonalize_in", "float32") != "float32"
        if self.is_subclass:
            check_custom_model(config, build_runtime(config.runtime))
        self._cached_reference((), 0)  # a failure here is a user error, not a failed case

    def list_full_size_overrides(self) -> list[str]:
        """List the overrides for one full-size micro-batch of the chosen model (default: 20m).

        The model is reduced to two layers unless its architecture fixes the depth.

        Raises:
            ConfigError: The device is a CPU, where this takes minutes and training does not compile by default.
        """
        if resolve_device_type(self._compose().runtime.device).type != "cuda":
            raise ConfigError("it needs a GPU")

        model_overrides = []
        if not any(override.startswith("model=") for override in self._overrides):
            model_overrides.append("model=20m")
        config = compose_config([*model_overrides, "data=markov", *self._overrides, "runtime.compile=true"])
        config, runtime = set_up_run(config)
        micro_batch_size = resolve_micro_batch_size(config)
        if not get_family(config.model).has_fixed_depth:
            model_overrides.append("model.num_layers=2")
        return [
            *model_overrides,
            f"training.micro_batch_size={micro_batch_size}",
            f"training.batch_tokens={micro_batch_size * config.model.context_length}",
            f"runtime.precision={runtime.precision}",
        ]

    def trace_reference(self, case: ParityCase) -> Trace:
        """Train the reference configuration of a case, once per worker, and concatenate the traces."""
        if case.kind == "subclass":
            return trace_losses(self._compose(*case.shared_overrides), build=_build_plain_engine)
        workers = range(NUM_WORKERS if case.kind == "workers" else 1)
        traces = [self._cached_reference(case.shared_overrides, worker) for worker in workers]
        losses = torch.cat([trace.losses for trace in traces], dim=1)
        gradient = torch.cat([trace.gradient for trace in traces])
        start = torch.cat([trace.start for trace in traces])
        end = torch.cat([trace.end for trace in traces])
        sizes = tuple(size for trace in traces for size in trace.sizes)
        return Trace(traces[0].precision, losses, gradient, start, end, sizes)

    def trace_variant(self, case: ParityCase) -> Trace:
        """Train the implementation under test. Raises `ConfigError` if this machine does not support it."""
        if self.is_subclass and case.kind in ("workers", "transformers"):
            raise ConfigError("it needs a built-in model")
        if self.is_subclass and case.group == "float32":
            raise ConfigError("a subclass may draw other initial weights in float64")
        if case.kind == "workers":
            workers = ("topology=identity", f"topology.num_workers={NUM_WORKERS}")
            return trace_losses(self._compose(*workers, *case.shared_overrides, *case.overrides))
        config = self._compose(*case.shared_overrides, *case.overrides)
        if case.kind == "transformers":
            return trace_losses(config, build=build_transformers_engine)
        if case.kind == "subclass":
            return trace_losses(config, build=_build_checked_engine)
        return trace_losses(config)

    def _compose(self, *overrides: str) -> RunConfig:
        """Compose a config. If a key is overridden several times, the last override wins."""
        by_key = {}
        for override in (*self._common, *PLAIN_OVERRIDES, *overrides):
            key = override.partition("=")[0]
            by_key[key] = override
        return compose_config(list(by_key.values()))


@dataclass(frozen=True)
class Trace:
    """Result of a short training run. Vectors are ordered by worker, then by parameter name.

    Attributes:
        precision: Compute precision.
        losses: Loss before each step, [updates, N].
        gradient: Gradient of the first update's mean loss, before clipping, [N·D].
        start: Weights before the first update, [N·D].
        end: Weights after the last update, [N·D].
        sizes: Number of elements of each tensor in these vectors.
    """

    precision: Precision
    losses: Tensor
    gradient: Tensor
    start: Tensor
    end: Tensor
    sizes: tuple[int, ...]

    def compute_differences(self, other: Trace) -> Differences:
        """Compute four relative errors against the reference trace `other`, whose values are marked with ' below.

        For the losses: max |l - l'| / l'. For the gradient: |g - g'| / |g'|, over the whole vector and for the least
        accurate tensor. For the final weights: |w - w'| / |w' - w'_0|, where w'_0 is the initial weights.
        """
        losses = ((self.losses - other.losses) / other.losses).abs().max()
        gradient = (self.gradient - other.gradient).norm() / other.gradient.norm()
        weight_change = (self.end - other.end).norm() / (other.end - other.start).norm()

        gradient_difference = self.gradient - other.gradient
        errors = torch.stack([tensor.norm() for tensor in gradient_difference.split(other.sizes)])
        norms = torch.stack([tensor.norm() for tensor in other.gradient.split(other.sizes)])
        min_norm = NEGLIGIBLE_SHARE * other.gradient.norm()  # keeps a gradient of almost zero from dominating
        max_tensor_error = (errors / norms.clamp(min=min_norm)).max()
        return float(losses), float(gradient), float(max_tensor_error), float(weight_change)


def _build_checked_engine(config: RunConfig, runtime: Runtime, plan: TrainingPlan) -> Engine:
    """Build the engine as a run does, and log the shortcuts that a subclass of Llama cannot use."""
    checked = check_shortcuts(config, runtime)
    for note in checked.notes[len(runtime.notes) :]:
        log_once(logger.info, note)
    return build_engine(config, checked, plan)


def _build_plain_engine(config: RunConfig, runtime: Runtime, plan: TrainingPlan) -> Engine:
    """Build the engine around the plain modules of a subclass. It keeps the run's cast, which it may need."""
    disabled = check_shortcuts(config, runtime).disabled_shortcuts | (ALL_SHORTCUTS - {"cast"})
    return build_engine(config, replace(runtime, disabled_shortcuts=disabled), plan)


def _build_deterministic_engine(config: RunConfig, runtime: Runtime, plan: TrainingPlan) -> Engine:
    """Put a subclass in eval mode, because dropout and running statistics depend on the kernel and the micro-batch."""
    engine = _build_checked_engine(config, runtime, plan)
    if isinstance(config.model, LlamaSubclassConfig):
        engine.evaluation_model().eval()
    return engine


@disable_tf32()  # its rounding exceeds the tolerances of float32
def trace_losses(config: RunConfig, *, worker: int = 0, build: Build = _build_deterministic_engine) -> Trace:
    """Train a configuration for all its updates and return the trace. The first update ignores every eighth target.

    Args:
        config: A single model, or several workers in decentralized training. Each worker gets different
            tokens.
        worker: For a single model, the worker whose tokens to train on.
        build: Builds the training engine.
    """
    runtime = build_runtime(config.runtime)
    plan = build_run_plan(config)
    workers = num_workers(config.topology)
    engine = build(config, runtime, plan)

    shape = (plan.total_sequences, config.model.context_length + 1)
    worker_indices = range(workers) if workers else [worker]
    worker_tokens = []
    for index in worker_indices:
        generator = make_generator(index, "parity")
        worker_tokens.append(torch.randint(config.model.vocab_size, shape, generator=generator))
    tokens = torch.stack(worker_tokens)  # [N, sequences, T + 1]
    if not workers:
        tokens = tokens[0]
    labels = tokens[..., 1:].clone()
    num_splits = config.topology.num_data_shards
    labels[..., : plan.update(0).end_sequence // num_splits, ::8] = IGNORE_INDEX

    initial_weights = _flatten(_get_weights(engine))
    gradient = initial_weights  # a placeholder until the first update
    losses = []
    sequences_per_micro_step = count_micro_step_sequences(config)
    get_lr = build_lr_function(config.optim, config.lr_schedule, plan)
    for update in plan.remaining(Progress()):
        for first in range(update.first_sequence, update.end_sequence, sequences_per_micro_step):
            end = min(first + sequences_per_micro_step, update.end_sequence)
            rows = slice(first // num_splits, end // num_splits)  # the plan counts the sequences of all splits
            inputs = tokens[..., rows, :-1].contiguous()
            targets = labels[..., rows, :].contiguous()
            num_targets = int((targets != IGNORE_INDEX).sum())
            engine.accumulate(Batch(inputs.to(runtime.device), targets.to(runtime.device), num_targets), update)
        if update.index == 0:
            gradient = _flatten(_get_gradients(engine))
        outcome = engine.apply(get_lr(update), update)
        losses.append(outcome.loss.view(-1))

    weights = _get_weights(engine)
    sizes = tuple(tensors[name].numel() for tensors in weights for name in sorted(tensors))
    return Trace(runtime.precision, torch.stack(losses).cpu(), gradient, initial_weights, _flatten(weights), sizes)


def _get_gradients(engine: Engine) -> list[Tensors]:
    """Return each worker's accumulated gradient of the mean loss."""
    state: dict[str, Any] = engine.state_dict()["accumulated"]
    if isinstance(engine, PackedEngine):
        means = state["gradients"] / state["counts"].unsqueeze(1)
        return [engine.arena.layout.worker_views(means, i) for i in range(engine.num_workers)]
    (weights,) = _get_weights(engine)
    gradients = {name: torch.zeros_like(weight) for name, weight in weights.items()}  # for frozen and unused weights
    for name, gradient in state["gradients"].items():
        gradients[name] = gradient / state["num_targets"]
    return [gradients]


def _get_weights(engine: Engine) -> list[Tensors]:
    """Return each worker's weights. A single model counts as one worker."""
    if worker_weights := engine.gather_worker_weights():
        return list(worker_weights.values())
    return [dict(engine.evaluation_model().named_parameters())]


def _flatten(workers: list[Tensors]) -> Tensor:
    """Copy the tensors into one float64 CPU vector [N·D], sorted by name so that the order is model-independent."""
    vectors = []
    for tensors in workers:
        for name in sorted(tensors):
            vectors.append(tensors[name].detach().double().flatten().cpu())
    return torch.cat(vectors)
