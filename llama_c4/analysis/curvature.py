"""Curvature and gradient noise of the loss at one checkpoint, measured on fixed batches (the probe set).

    extremes    largest and smallest eigenvalues of the Hessian H, and the top eigenvalue of each layer's diagonal block
    sharpness   top eigenvalue relative to the optimizer's stability threshold:
                  raw             λ · lr / 2, as for gradient descent
                  relative        includes momentum and preconditioner (see `optim.stability_threshold`)
                  norm            lower bound for sign descent and Muon (see `dynamics.estimators.norm_sharpness`)
                  preconditioned  top eigenvalue of the AdamW-preconditioned Hessian, not divided by the threshold
    curv        curvature along the probe set's gradient, and the fraction due to cross-layer terms
    spectrum    trace and spectral density, by stochastic Lanczos quadrature
    gns         gradient noise scale, from the batches of the probe set

Quantities that are also recorded during training use the same keys (see `dynamics.recording`). The `_error` of an
eigenvalue or curvature is its sampling error: half the difference between its values on the two halves of the probe set
(the split-half error). An eigenvalue's `_residual` measures solver convergence. The computation is split into resumable
work units (`Part`). Each runs one estimator on the whole set or on one half, in a single process.

Notation: D = number of parameters.

Reconstruct the optimizer's learning rate and per-element stability threshold at a checkpoint.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor

from llama_c4.analysis.measurement import Part, PartProgress, StudyResult
from llama_c4.analysis.settings import AnalysisConfig
from llama_c4.config.param_groups import list_optimizer_classes
from llama_c4.config.schema import CustomScheduleConfig, ParamGroupConfig, RunConfig
from llama_c4.config.workers import select_worker
from llama_c4.dynamics.estimators.directional_curvature import curvature_by_block
from llama_c4.dynamics.estimators.gradient_noise import noise_scale
from llama_c4.dynamics.estimators.sharpness import Ball, dual_norm, norm_sharpness, relative_sharpness
from llama_c4.dynamics.estimators.spectrum import spectral_density
from llama_c4.dynamics.flat_params import FlatLayout, by_layer, dot
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.hvp_backends import Hessian
from llama_c4.dynamics.lanczos import Extremes, extreme_eigenvalues
from llama_c4.dynamics.linear_operators import DiagonalBlock, HookedOperator, MatVec
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.dynamics.recording.progress import MeasurementProgress, ResumeState
from llama_c4.dynamics.recording.second_order import (
    build_norm_ball,
    summarize_density,
    summarize_extremes,
    summarize_relative,
)
from llama_c4.model.language_model import LanguageModel
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.optim.named_state import load_optimizer_state
from llama_c4.optim.optimizer import has_single_lr, set_lr
from llama_c4.optim.stability_threshold import compute_preconditioner_factor, compute_stability_scale
from llama_c4.run.estimate import build_run_plan
from llama_c4.storage.metrics.records import from_strict, to_strict

NORM_TOLERANCE = 1e-2
"""The search for the generalized sharpness stops when a step's relative improvement falls below this value."""
PROBE_SET_HALVES = ("even", "odd")
DIAGNOSTIC_KEYS = ("_residual", "_converged", "asymmetry")
"""Substrings that mark convergence diagnostics, which get no split-half error."""

JsonScalars = dict[str, Any]
"""JSON-serializable results: scalars, and arrays as lists."""


class CurvatureStudy:
    """Analysis of the Hessian spectrum, sharpness and gradient noise. Implements the `Study` protocol.

    Args:
        model: Holds the checkpoint's weights. Call `run` inside `use_hvp_backend` for this model.
        probe_set: Must have at least two batches.
        threshold: The optimizer's learning rate and stability threshold at the checkpoint.
        config: Provides the seed and the settings of the estimators.
        progress: Logs progress messages.
        hessian: Class that computes Hessian-vector products, exactly or by finite differences.
    """

    name = "curvature"

    def __init__(
        self,
        model: LanguageModel,
        probe_set: ProbeSet,
        threshold: Threshold,
        config: AnalysisConfig,
        progress: MeasurementProgress,
        *,
        hessian: type[Hessian] = DoubleBackward,
    ) -> None:
        self._model, self._threshold, self._config, self._progress = model, threshold, config, progress
        self._hessian_class = hessian
        self._probe_sets = dict(zip(("whole", *PROBE_SET_HALVES), (probe_set, *probe_set.halves()), strict=True))
        self._layout = Objective(model, probe_set).layout
        setting_names = (
            "probe_sequences",
            "eigenvalues",
            "tolerance",
            "max_products",
            "density_samples",
            "density_steps",
        )
        self.settings: Mapping[str, Any] = {
            "seed": config.seed,
            "probe_set": f"{probe_set.name}:{probe_set.digest[:16]}",
            # The halves and the noise scale depend on the batching, which the digest does not cover.
            "probe_batches": [len(batch.tokens) for batch in probe_set.batches],
            **{name: getattr(config, name) for name in setting_names},
        }
        searches: dict[str, Callable[[ResumeState], JsonScalars]] = {}
        for subset in self._probe_sets:
            searches[f"extremes_{subset}"] = partial(self._measure_extremes, subset)
            if threshold.scale is not None:
                searches[f"relative_{subset}"] = partial(self._measure_relative_sharpness, subset)
            if isinstance(threshold.preconditioner, Tensor):
                searches[f"preconditioned_{subset}"] = partial(
                    self._measure_preconditioned_sharpness, subset, threshold.preconditioner
                )
            if threshold.ball is not None:
                searches[f"norm_{subset}"] = partial(self._measure_norm_sharpness, subset)
            for block in by_layer(self._layout):
                searches[f"block_{block}_{subset}"] = partial(self._measure_block, block, subset)
        self._searches = searches | {"spectrum": self._measure_spectrum}
        self._single_pass_parts: dict[str, Callable[[], JsonScalars]] = {"noise": self._measure_noise}
        self._single_pass_parts |= {
            f"gradient_{subset}": partial(self._measure_gradient_curvature, subset) for subset in self._probe_sets
        }
        self.parts = (*self._searches, *self._single_pass_parts)

    def run(self, name: str, part: Part) -> None:
        """Compute one work unit unless it is already done, resuming it if it was interrupted."""
        if part.read():
            return
        self._progress.begin(f"{self.name}, {name}")
        if name in self._single_pass_parts:
            part.save(to_strict(self._single_pass_parts[name]()), is_done=True)
            return
        with part.open_search_state() as state:
            part.save(to_strict(self._searches[name](state)), is_done=True)

    def collect(self, progress: Mapping[str, PartProgress]) -> StudyResult | None:
        """Merge the results of all work units and add split-half errors."""
        if not all(progress.values()):
            return None
        results = {name: from_strict(result) for name, result in progress.items()}
        scalars: JsonScalars = {
            "hessian_products": sum(result.pop("hessian_products", 0) for result in results.values())
        }
        arrays = {}
        for name, result in results.items():
            if name.endswith(PROBE_SET_HALVES):
                continue
            halves = [
                results[name.replace("whole", half)] if name.endswith("whole") else {} for half in PROBE_SET_HALVES
            ]
            for key, value in result.items():
                if isinstance(value, list):
                    arrays[key] = np.array(value)
                    continue
                scalars[key] = value
                # A half may have fewer eigenvalues than requested.
                if all(key in half for half in halves) and not any(marker in key for marker in DIAGNOSTIC_KEYS):
                    scalars[f"{key}_error"] = abs(halves[0][key] - halves[1][key]) / 2
        return StudyResult(scalars, arrays)

    def _build_hessian(self, subset: str = "whole") -> MatVec:
        return HookedOperator(
            self._hessian_class(Objective(self._model, self._probe_sets[subset])), self._progress.step
        )

    def _lanczos_options(self) -> dict[str, Any]:
        return {name: getattr(self._config, name) for name in ("tolerance", "max_products", "seed")}

    def _measure_extremes(self, subset: str, state: ResumeState) -> JsonScalars:
        num_eigenvalues = self._config.eigenvalues
        extremes, _ = extreme_eigenvalues(
            self._build_hessian(subset),
            top=num_eigenvalues,
            bottom=num_eigenvalues,
            standing=state,
            **self._lanczos_options(),
        )
        scalars: JsonScalars = {}
        if self._threshold.has_single_lr:
            scalars["sharpness/raw"] = extremes.top[0].value * self._threshold.lr / 2
        return scalars | summarize_extremes(extremes) | _describe_convergence("extremes", extremes)

    def _measure_relative_sharpness(self, subset: str, state: ResumeState) -> JsonScalars:
        assert self._threshold.scale is not None
        extremes, _ = relative_sharpness(
            self._build_hessian(subset), self._threshold.scale, state=state, **self._lanczos_options()
        )
        scalars = summarize_relative(extremes, self._threshold.preconditioner)
        return scalars | _describe_convergence("sharpness", extremes)

    def _measure_preconditioned_sharpness(self, subset: str, scale: Tensor, state: ResumeState) -> JsonScalars:
        """Measure the preconditioned sharpness when the parameters differ in learning rate or momentum.

        If they all share these values, `_measure_relative_sharpness` derives it from its own result.
        """
        extremes, _ = relative_sharpness(self._build_hessian(subset), scale, state=state, **self._lanczos_options())
        top = extremes.top[0]
        scalars = {"sharpness/preconditioned": top.value, "sharpness/preconditioned_residual": top.residual}
        return {**scalars, "hessian_products": extremes.products}

    def _measure_norm_sharpness(self, subset: str, state: ResumeState) -> JsonScalars:
        assert self._threshold.ball is not None
        ball, gradient = self._threshold.ball, Objective(self._model, self._probe_sets[subset]).gradient()
        result = norm_sharpness(
            self._build_hessian(subset),
            ball,
            starts=[gradient],
            random_starts=1,
            tolerance=NORM_TOLERANCE,
            seed=self._config.seed,
            state=state,
        )
        relative = self._threshold.lr * result.value / (2 * dual_norm(ball, gradient))
        return {"sharpness/norm": relative, "hessian_products": result.products}

    def _measure_block(self, block: str, subset: str, state: ResumeState) -> JsonScalars:
        operator = DiagonalBlock(self._build_hessian(subset), self._layout, by_layer(self._layout)[block])
        extremes, _ = extreme_eigenvalues(operator, top=1, bottom=0, standing=state, **self._lanczos_options())
        top = extremes.top[0]
        scalars = {f"extremes/top_1/{block}": top.value, f"extremes/top_1/{block}_residual": top.residual}
        return {**scalars, f"extremes/asymmetry/{block}": extremes.asymmetry, "hessian_products": extremes.products}

    def _measure_gradient_curvature(self, subset: str) -> JsonScalars:
        gradient, blocks = Objective(self._model, self._probe_sets[subset]).gradient(), by_layer(self._layout)
        curvature = curvature_by_block(self._build_hessian(subset), self._layout, blocks, gradient)
        return {
            "curv/probe_grad": curvature.whole.normalised,
            "curv/probe_grad_cosine": curvature.whole.cosine,
            "curv/probe_grad_cross_share": curvature.cross_share,
            "hessian_products": len(blocks),
        }

    def _measure_noise(self) -> JsonScalars:
        objective = Objective(self._model, self._probe_sets["whole"])
        squared_norms, token_counts, mean_gradient = [], [], objective.zeros()
        for gradient, batch in objective.batch_gradients():
            squared_norms.append(dot(gradient, gradient))
            token_counts.append(batch.num_targets)
            mean_gradient.add_(gradient, alpha=batch.num_targets / self._probe_sets["whole"].num_targets)
        scale = noise_scale(np.array(squared_norms), np.array(token_counts), dot(mean_gradient, mean_gradient))
        return {
            "gns/b_simple": scale.b_simple,
            "gns/b_simple_error": scale.b_simple_error,
            "gns/trace": scale.trace,
            "gns/trace_error": scale.trace_error,
        }

    def _measure_spectrum(self, state: ResumeState) -> JsonScalars:
        samples, steps, seed = self._config.density_samples, self._config.density_steps, self._config.seed
        density = spectral_density(self._build_hessian(), samples=samples, steps=steps, seed=seed, state=state)
        summary = summarize_density(density)
        num_hvps = int(summary.scalars.pop("spectrum/hessian_products"))
        arrays = {name: values.tolist() for name, values in summary.arrays.items()}
        return {**summary.scalars, **arrays, "hessian_products": num_hvps}


def _describe_convergence(group: str, extremes: Extremes) -> JsonScalars:
    return {f"{group}/is_converged": extremes.is_converged, "hessian_products": extremes.products}


@dataclasses.dataclass(frozen=True, eq=False)
class Threshold:
    """Optimizer quantities that turn Hessian eigenvalues into relative sharpness.

    Attributes:
        lr: Learning rate of the last update before the checkpoint, or of the first update at initialization. NaN
            for a custom schedule.
        scale: Diagonal of the matrix S for which training is unstable if the top eigenvalue of S H S exceeds 1, with H
            the Hessian. None if there is no optimizer state or no known stability threshold.
        ball: Unit ball of the update norm for sign descent and Muon; None for other optimizers.
        preconditioner: Scalar or per-element factor for the preconditioned sharpness (see
            `compute_preconditioner_factor`); None if it is unavailable.
        has_single_lr: False if some parameters have another learning rate or optimizer, or `lr` is unknown.
    """

    lr: float
    scale: Tensor | None = None
    ball: Ball | None = None
    preconditioner: float | Tensor | None = None
    has_single_lr: bool = True


def build_threshold(
    config: RunConfig, model: LanguageModel, optimizer_state: dict[str, Any] | None, *, update: int, worker: int | None
) -> Threshold:
    """Rebuild the optimizer from a checkpoint and compute its stability threshold.

    Args:
        config: The run's config.
        model: Holds the checkpoint's weights.
        optimizer_state: None for the mean of the workers in decentralized training, which has no optimizer
            state.
        update: Number of completed updates.
        worker: In such a run, the worker whose optimizer settings to use.
    """
    if isinstance(config.lr_schedule, CustomScheduleConfig):  # a stored config must not decide which code runs
        return Threshold(math.nan, has_single_lr=False)
    plan, optim = build_run_plan(config), config.optim
    if optimizer_state is not None and config.topology.is_packed:
        optim = select_worker(optim, worker or 0)
    lr = build_lr_function(optim, config.lr_schedule, plan)(plan.update(max(update, 1) - 1))
    # A custom optimizer has no known threshold, and its class may no longer be importable.
    if optimizer_state is None or list_optimizer_classes(optim):
        saved = optimizer_state or {}
        class_sets_lr = "members" in saved or any(factor != 1 for factor in saved.get("lr_factors", ()))
        return Threshold(lr, has_single_lr=not (class_sets_lr or any(map(_sets_lr, optim.groups.values()))))
    # The parameter groups hold the optimizer's hyperparameters; the schedule provides `lr`.
    optimizer = build_optimizer(optim, model, kernel="plain")
    load_optimizer_state(optimizer, model, optimizer_state)
    set_lr(optimizer, lr)
    parameters = [p for p in model.parameters() if p.requires_grad]
    ball = build_norm_ball(optimizer, FlatLayout.from_model(model), parameters)
    try:
        return Threshold(
            lr,
            compute_stability_scale(optimizer, parameters),
            ball,
            compute_preconditioner_factor(optimizer, parameters),
            has_single_lr(optimizer),
        )
    except ValueError:  # no stability threshold is known for this optimizer
        return Threshold(lr, ball=ball, has_single_lr=has_single_lr(optimizer))


def _sets_lr(group: ParamGroupConfig) -> bool:
    return group.lr is not None or group.lr_ratio is not None or group.class_path is not None
