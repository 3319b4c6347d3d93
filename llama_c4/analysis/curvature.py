"""Curvature and gradient noise of the loss at one state, on a probe set.

    extremes    both ends of the spectrum of the Hessian H, and the largest eigenvalue of the block of each layer
    sharpness   the largest eigenvalue over the one at which the optimizer stops to settle: `raw` is λ · lr / 2, that of
                gradient descent; `relative` has momentum and preconditioner in it (see `optim.stability`); `norm` is
                for descent by signs and Muon, a lower bound (see `dynamics.norm_sharpness`). `preconditioned` is the
                largest eigenvalue itself, of the Hessian in AdamW's preconditioner
    curv        curvature along the gradient of the probe set, and the share of it between layers
    spectrum    trace and density, by random starts
    gns         gradient noise scale, from the batches of the probe set

What a run can measure while it trains has the same name there (see `dynamics.statistics`).
The error of an eigenvalue or a curvature is that of the sample of tokens, from both halves of the set (see
`objective.SplitHalf`); how well it solves its own matrix is its residual. Each part is one process's work.

Letters: D parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor

from llama_c4.analysis.measurement import Findings, PartProgress
from llama_c4.analysis.partial_results import Part
from llama_c4.analysis.settings import AnalysisConfig
from llama_c4.analysis.stability_threshold import Threshold
from llama_c4.dynamics.estimators.directional_curvature import curvature_by_block
from llama_c4.dynamics.estimators.gradient_noise import noise_scale
from llama_c4.dynamics.estimators.norm_sharpness import dual_norm, norm_sharpness
from llama_c4.dynamics.estimators.sharpness import relative_sharpness
from llama_c4.dynamics.estimators.spectrum import spectral_density
from llama_c4.dynamics.flat_params import by_layer, dot
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.hvp_backends import Hessian
from llama_c4.dynamics.lanczos import Extremes, extreme_eigenvalues
from llama_c4.dynamics.linear_operators import DiagonalBlock, MatVec, Watched
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.dynamics.recording.partial_result import SearchState
from llama_c4.dynamics.recording.progress import MeasurementProgress
from llama_c4.dynamics.recording.second_order import described
from llama_c4.metrics.records import from_strict, to_strict
from llama_c4.model.language_model import LanguageModel

NORM_TOLERANCE = 1e-2
"""An ascent to the sharpness under a norm ends when a step gains less than this part."""
HALVES = ("even", "odd")
TOLD = ("_residual", "_converged", "asymmetry")
"""How well a number was found; these have no error of their own."""

JsonNumbers = dict[str, Any]
"""Plain numbers, and lists of them for arrays."""


class CurvatureStudy:
    """Implements `Study`.

    Args:
        model: Has the weights of the state, and second derivatives while a part runs.
        probe_set: Two batches or more.
    """

    name = "curvature"

    def __init__(
        self,
        model: LanguageModel,
        probe_set: ProbeSet,
        threshold: Threshold,
        config: AnalysisConfig,
        waiting: MeasurementProgress,
        *,
        hessian: type[Hessian] = DoubleBackward,
    ) -> None:
        self._model, self._threshold, self._config, self._waiting = model, threshold, config, waiting
        self._make = hessian
        self._sets = dict(zip(("whole", *HALVES), (probe_set, *probe_set.halves()), strict=True))
        self._layout = Objective(model, probe_set).layout
        names = ("probe_sequences", "eigenvalues", "tolerance", "max_products", "density_samples", "density_steps")
        self.settings: Mapping[str, Any] = {
            "seed": config.seed,
            "probe_set": f"{probe_set.name}:{probe_set.digest[:16]}",
            # Halves and noise are those of batches, and the digest knows the sequences alone.
            "probe_batches": [len(batch.tokens) for batch in probe_set.batches],
            **{name: getattr(config, name) for name in names},
        }
        searches: dict[str, Callable[[SearchState], JsonNumbers]] = {}
        for half in self._sets:
            searches[f"extremes_{half}"] = partial(self._extremes, half)
            if threshold.scale is not None:
                searches[f"relative_{half}"] = partial(self._relative, half)
            if isinstance(threshold.preconditioner, Tensor):
                searches[f"preconditioned_{half}"] = partial(self._preconditioned, half, threshold.preconditioner)
            if threshold.ball is not None:
                searches[f"norm_{half}"] = partial(self._norm, half)
            for block in by_layer(self._layout):
                searches[f"block_{block}_{half}"] = partial(self._block, block, half)
        self._searches = searches | {"spectrum": self._spectrum}
        self._others: dict[str, Callable[[], JsonNumbers]] = {"noise": self._noise}
        self._others |= {f"gradient_{half}": partial(self._gradient, half) for half in self._sets}
        self.parts = (*self._searches, *self._others)

    def run(self, name: str, part: Part) -> None:
        """Measure one thing, unless it was; a search that was interrupted is gone on with."""
        if part.read():
            return
        self._waiting.begin(f"{self.name}, {name}")
        if name in self._others:
            part.save(to_strict(self._others[name]()), is_done=True)
            return
        with part.search_state() as state:
            part.save(to_strict(self._searches[name](state)), is_done=True)

    def collect(self, progress: Mapping[str, PartProgress]) -> Findings | None:
        """All numbers, with errors from the halves."""
        if not all(progress.values()):
            return None
        found = {name: from_strict(done) for name, done in progress.items()}
        numbers: JsonNumbers = {"hessian_products": sum(done.pop("hessian_products", 0) for done in found.values())}
        arrays = {}
        for name, done in found.items():
            if name.endswith(HALVES):
                continue
            halves = [found[name.replace("whole", half)] if name.endswith("whole") else {} for half in HALVES]
            for key, value in done.items():
                if isinstance(value, list):
                    arrays[key] = np.array(value)
                    continue
                numbers[key] = value
                # A half may have fewer eigenvalues than were asked for.
                if all(key in half for half in halves) and not any(word in key for word in TOLD):
                    numbers[f"{key}_error"] = abs(halves[0][key] - halves[1][key]) / 2
        return Findings(numbers, arrays)

    def _hessian(self, half: str = "whole") -> MatVec:
        return Watched(self._make(Objective(self._model, self._sets[half])), self._waiting.step)

    def _options(self) -> dict[str, Any]:
        return {name: getattr(self._config, name) for name in ("tolerance", "max_products", "seed")}

    def _extremes(self, half: str, state: SearchState) -> JsonNumbers:
        count = self._config.eigenvalues
        found, _ = extreme_eigenvalues(self._hessian(half), top=count, bottom=count, standing=state, **self._options())
        numbers: JsonNumbers = {"sharpness/raw": found.top[0].value * self._threshold.lr / 2}
        for end, values in (("top", found.top), ("bottom", found.bottom)):
            for place, ritz in enumerate(values, start=1):
                numbers[f"extremes/{end}_{place}"] = ritz.value
                numbers[f"extremes/{end}_{place}_residual"] = ritz.residual
        return numbers | {"extremes/asymmetry": found.asymmetry} | _told("extremes", found)

    def _relative(self, half: str, state: SearchState) -> JsonNumbers:
        assert self._threshold.scale is not None
        found, _ = relative_sharpness(self._hessian(half), self._threshold.scale, state=state, **self._options())
        top = found.top[0]
        numbers = {"sharpness/relative": top.value, "sharpness/relative_residual": top.residual}
        if isinstance(shared := self._threshold.preconditioner, float):
            numbers["sharpness/preconditioned"] = top.value / shared
        return {**numbers, "sharpness/relative_asymmetry": found.asymmetry} | _told("sharpness", found)

    def _preconditioned(self, half: str, scale: Tensor, state: SearchState) -> JsonNumbers:
        """Where the parameters differ in learning rate or momentum; else it follows from the relative sharpness."""
        found, _ = relative_sharpness(self._hessian(half), scale, state=state, **self._options())
        top = found.top[0]
        numbers = {"sharpness/preconditioned": top.value, "sharpness/preconditioned_residual": top.residual}
        return {**numbers, "hessian_products": found.products}

    def _norm(self, half: str, state: SearchState) -> JsonNumbers:
        assert self._threshold.ball is not None
        ball, gradient = self._threshold.ball, Objective(self._model, self._sets[half]).gradient()
        found = norm_sharpness(
            self._hessian(half),
            ball,
            starts=[gradient],
            random_starts=1,
            tolerance=NORM_TOLERANCE,
            seed=self._config.seed,
            state=state,
        )
        number = self._threshold.lr * found.value / (2 * dual_norm(ball, gradient))
        return {"sharpness/norm": number, "hessian_products": found.products}

    def _block(self, block: str, half: str, state: SearchState) -> JsonNumbers:
        operator = DiagonalBlock(self._hessian(half), self._layout, by_layer(self._layout)[block])
        found, _ = extreme_eigenvalues(operator, top=1, bottom=0, standing=state, **self._options())
        top = found.top[0]
        numbers = {f"extremes/top_1/{block}": top.value, f"extremes/top_1/{block}_residual": top.residual}
        return {**numbers, f"extremes/asymmetry/{block}": found.asymmetry, "hessian_products": found.products}

    def _gradient(self, half: str) -> JsonNumbers:
        gradient, blocks = Objective(self._model, self._sets[half]).gradient(), by_layer(self._layout)
        found = curvature_by_block(self._hessian(half), self._layout, blocks, gradient)
        return {
            "curv/probe_grad": found.whole.normalised,
            "curv/probe_grad_cosine": found.whole.cosine,
            "curv/probe_grad_cross_share": found.cross_share,
            "hessian_products": len(blocks),
        }

    def _noise(self) -> JsonNumbers:
        objective = Objective(self._model, self._sets["whole"])
        squares, counts, total = [], [], objective.zeros()
        for gradient, batch in objective.batch_gradients():
            squares.append(dot(gradient, gradient))
            counts.append(batch.num_targets)
            total.add_(gradient, alpha=batch.num_targets / self._sets["whole"].num_targets)
        found = noise_scale(np.array(squares), np.array(counts), dot(total, total))
        return {
            "gns/b_simple": found.b_simple,
            "gns/b_simple_error": found.b_simple_error,
            "gns/trace": found.trace,
            "gns/trace_error": found.trace_error,
        }

    def _spectrum(self, state: SearchState) -> JsonNumbers:
        samples, steps, seed = self._config.density_samples, self._config.density_steps, self._config.seed
        found = spectral_density(self._hessian(), samples=samples, steps=steps, seed=seed, state=state)
        told = described(found)
        products = int(told.numbers.pop("spectrum/hessian_products"))
        arrays = {name: values.tolist() for name, values in told.arrays.items()}
        return {**told.numbers, **arrays, "hessian_products": products}


def _told(group: str, found: Extremes) -> JsonNumbers:
    return {f"{group}/is_converged": found.is_converged, "hessian_products": found.products}
