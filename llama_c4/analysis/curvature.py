"""Curvature and gradient noise of the loss at one checkpoint, measured on the probe set.

    extremes    largest and smallest eigenvalues of the Hessian H, and the top eigenvalue of each layer's diagonal block
    sharpness   top eigenvalue relative to the optimizer's stability threshold (see `dynamics.sharpness_searches`)
    curv        curvature along the probe set's gradient, and the fraction due to cross-layer terms
    spectrum    trace and spectral density, by stochastic Lanczos quadrature
    gns         gradient noise scale, from the batches of the probe set

Quantities that are also recorded during training use the same keys (see `dynamics.recording`). The `_error` of an
eigenvalue or curvature is its sampling error: half the difference between its values on the two halves of the probe set
(the split-half error). An eigenvalue's `_residual` measures solver convergence. Each part runs one estimator on the
whole set or on one half, in a single process.
"""

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np

from llama_c4.analysis.measurement import MeasurementResult, Part, PartProgress
from llama_c4.analysis.settings import AnalysisConfig
from llama_c4.config.param_groups import list_optimizer_classes
from llama_c4.config.parametrization import is_scaled
from llama_c4.config.schema import CustomScheduleConfig, ParamGroupConfig, RunConfig
from llama_c4.config.workers import select_worker
from llama_c4.dynamics.estimators.directional_curvature import curvature_by_block
from llama_c4.dynamics.estimators.gradient_noise import noise_scale
from llama_c4.dynamics.estimators.spectrum import spectral_density
from llama_c4.dynamics.flat_params import by_layer, dot
from llama_c4.dynamics.hvp import DoubleBackward, Hessian
from llama_c4.dynamics.linear_operators import DiagonalBlock, HookedOperator, MatVec
from llama_c4.dynamics.objective import Objective, ProbeSet, SplitHalf
from llama_c4.dynamics.recording.progress import MeasurementProgress, ResumeState
from llama_c4.dynamics.recording.statistics import summarize_density
from llama_c4.dynamics.sharpness_searches import Search, SharpnessSearches, Threshold, is_diagnostic
from llama_c4.model.language_model import LanguageModel
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.optim.named_state import load_optimizer_state
from llama_c4.optim.optimizer import set_lr
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.storage.metrics.records import from_strict, to_strict

PROBE_SET_HALVES = ("even", "odd")
RESULT_SETTINGS = ("probe_sequences", "eigenvalues", "tolerance", "max_products", "density_samples", "density_steps")
"""The settings that affect the result, apart from the seed and the probe set."""

JsonScalars = dict[str, Any]
"""JSON-serializable results: scalars, and arrays as lists."""


class CurvatureMeasurement:
    """The `Measurement` of the Hessian spectrum, sharpness and gradient noise.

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
        self._config = config
        self._progress = progress
        self._hessian_class = hessian

        whole = Objective(model, probe_set)
        self._objectives = {"whole": whole}
        self._objectives.update(zip(PROBE_SET_HALVES, whole.halves(), strict=True))
        self._layout = whole.layout
        self._blocks = by_layer(whole.layout)
        self._sharpness = SharpnessSearches(
            threshold, config.tolerance, config.max_products, config.eigenvalues, config.seed
        )
        self.settings: Mapping[str, Any] = {
            "seed": config.seed,
            "probe_set": probe_set.label,
            # The halves and the noise scale depend on the batching, which the digest does not cover.
            "probe_batches": [len(batch.tokens) for batch in probe_set.batches],
            **{name: getattr(config, name) for name in RESULT_SETTINGS},
        }

        # A search is iterative, and saves its state when it is interrupted. A single-pass part starts over.
        searches: dict[str, Callable[[ResumeState], JsonScalars]] = {}
        for subset in self._objectives:
            for name, search in self._sharpness.select().items():
                searches[f"{name}_{subset}"] = partial(self._measure_sharpness, search, subset)
            for block in self._blocks:
                searches[f"block_{block}_{subset}"] = partial(self._measure_block, block, subset)
        self._searches = searches | {"spectrum": self._measure_spectrum}
        self._single_pass_parts: dict[str, Callable[[], JsonScalars]] = {"noise": self._measure_noise}
        for subset in self._objectives:
            self._single_pass_parts[f"gradient_{subset}"] = partial(self._measure_gradient_curvature, subset)
        self.parts = (*self._searches, *self._single_pass_parts)

    def run(self, name: str, part: Part) -> None:
        """Compute one part unless it is already done, resuming it if it was interrupted."""
        if part.read():
            return
        self._progress.begin(f"{self.name}, {name}")
        if name in self._single_pass_parts:
            result = self._single_pass_parts[name]()
            part.save(to_strict(result), is_done=True)
            return
        with part.open_search_state() as state:
            result = self._searches[name](state)
            part.save(to_strict(result), is_done=True)

    def collect(self, progress: Mapping[str, PartProgress]) -> MeasurementResult | None:
        """Merge the results of all parts and add split-half errors. Return None if a part has no result yet.

        The parts for the even and odd halves of the probe set only supply KEY_error for each scalar KEY of the whole.
        """
        if not all(progress.values()):
            return None
        results = {name: from_strict(result) for name, result in progress.items()}
        num_hvps = 0
        for result in results.values():
            num_hvps += result.pop("hessian_products", 0)

        scalars: JsonScalars = {"hessian_products": num_hvps}
        arrays = {}
        for name, result in results.items():
            if name.endswith(PROBE_SET_HALVES):
                continue
            even: Mapping[str, Any] = {}
            odd: Mapping[str, Any] = {}
            if name.endswith("whole"):
                even = results[name.replace("whole", "even")]
                odd = results[name.replace("whole", "odd")]
            for key, value in result.items():
                if isinstance(value, list):
                    arrays[key] = np.array(value)
                    continue
                scalars[key] = value
                # A half may have fewer eigenvalues than requested.
                if key in even and key in odd and not is_diagnostic(key):
                    scalars[f"{key}_error"] = SplitHalf(value, even[key], odd[key]).error
        return MeasurementResult(scalars, arrays)

    def _build_hessian(self, subset: str = "whole") -> MatVec:
        hessian = self._hessian_class(self._objectives[subset])
        return HookedOperator(hessian, self._progress.step)

    def _measure_sharpness(self, search: Search, subset: str, state: ResumeState) -> JsonScalars:
        result = search(self._objectives[subset], self._build_hessian(subset), state)
        # The console shows the groups in the order of their first key, and sharpness leads.
        sharpness = {key: value for key, value in result.scalars.items() if key.startswith("sharpness/")}
        return {**sharpness, **result.scalars, **result.convergence, "hessian_products": result.num_hvps}

    def _measure_block(self, block: str, subset: str, state: ResumeState) -> JsonScalars:
        operator = DiagonalBlock(self._build_hessian(subset), self._layout, self._blocks[block])
        extremes = self._sharpness.run_lanczos(operator, state, top=1, bottom=0)
        top = extremes.top[0]
        return {
            f"extremes/top_1/{block}": top.value,
            f"extremes/top_1/{block}_residual": top.residual,
            f"extremes/asymmetry/{block}": extremes.asymmetry,
            "hessian_products": extremes.products,
        }

    def _measure_gradient_curvature(self, subset: str) -> JsonScalars:
        gradient = self._objectives[subset].gradient()
        curvature = curvature_by_block(self._build_hessian(subset), self._layout, self._blocks, gradient)
        return {
            "curv/probe_grad": curvature.whole.normalised,
            "curv/probe_grad_cosine": curvature.whole.cosine,
            "curv/probe_grad_cross_share": curvature.cross_share,
            "hessian_products": len(self._blocks),
        }

    def _measure_noise(self) -> JsonScalars:
        objective = self._objectives["whole"]
        squared_norms = []
        token_counts = []
        mean_gradient = objective.zeros()
        for gradient, batch in objective.batch_gradients():
            squared_norms.append(dot(gradient, gradient))
            token_counts.append(batch.num_targets)
            mean_gradient.add_(gradient, alpha=batch.num_targets / objective.probe_set.num_targets)

        scale = noise_scale(np.array(squared_norms), np.array(token_counts), dot(mean_gradient, mean_gradient))
        return {
            "gns/b_simple": scale.b_simple,
            "gns/b_simple_error": scale.b_simple_error,
            "gns/trace": scale.trace,
            "gns/trace_error": scale.trace_error,
        }

    def _measure_spectrum(self, state: ResumeState) -> JsonScalars:
        config = self._config
        density = spectral_density(
            self._build_hessian(),
            samples=config.density_samples,
            steps=config.density_steps,
            seed=config.seed,
            state=state,
        )
        summary = summarize_density(density)
        num_hvps = int(summary.scalars.pop("spectrum/hessian_products"))
        arrays = {name: values.tolist() for name, values in summary.arrays.items()}
        return {**summary.scalars, **arrays, "hessian_products": num_hvps}


def build_threshold(
    config: RunConfig, model: LanguageModel, optimizer_state: dict[str, Any] | None, *, update: int, worker: int | None
) -> Threshold:
    """Rebuild the optimizer from a checkpoint and compute its stability threshold.

    The learning rate is that of the last update before the checkpoint, or of the first update at initialization.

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

    plan = build_run_plan(config)
    optim = config.optim
    if optimizer_state is not None and config.topology.is_packed:
        optim = select_worker(optim, worker or 0)
    lr_function = build_lr_function(optim, config.lr_schedule, plan)
    last_update = plan.update(max(update, 1) - 1)
    lr = lr_function(last_update)

    # A custom optimizer has no known threshold, and its class may no longer be importable.
    if optimizer_state is None or list_optimizer_classes(optim):
        saved = optimizer_state or {}
        class_sets_lr = "members" in saved or any(factor != 1 for factor in saved.get("lr_factors", ()))
        config_sets_lr = is_scaled(config.model) or any(map(_sets_lr, optim.groups.values()))
        return Threshold(lr, has_single_lr=not (class_sets_lr or config_sets_lr))

    # The parameter groups hold the optimizer's hyperparameters; the schedule provides `lr`.
    optimizer = build_optimizer(optim, model, kernel="plain")
    load_optimizer_state(optimizer, model, optimizer_state)
    set_lr(optimizer, lr)
    return Threshold.from_optimizer(optimizer, model, lr)


def _sets_lr(group: ParamGroupConfig) -> bool:
    return group.lr is not None or group.lr_ratio is not None or group.class_path is not None
