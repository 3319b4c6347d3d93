"""The searches for extreme eigenvalues and sharpness, which both training and `llama-c4 analyse` run.

    extremes        largest and smallest eigenvalues λ of the Hessian, and λ_max · lr / 2, as for gradient descent
    relative        top eigenvalue relative to the optimizer's stability threshold (see `optim.stability_threshold`)
    preconditioned  top eigenvalue of the AdamW-preconditioned Hessian, not divided by the threshold
    norm            lower bound on the relative sharpness for sign descent and Muon (see `estimators.sharpness`)

Checkpoints and analysis folders store the progress of a search under these names.

Notation: D = number of parameters.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn

from llama_c4.dynamics.estimators.sharpness import (
    Ball,
    Cube,
    SpectralBalls,
    dual_norm,
    norm_sharpness,
    relative_sharpness,
)
from llama_c4.dynamics.flat_params import FlatLayout
from llama_c4.dynamics.lanczos import Extremes, extreme_eigenvalues
from llama_c4.dynamics.linear_operators import MatVec
from llama_c4.dynamics.objective import Objective
from llama_c4.dynamics.recording.progress import ResumeState
from llama_c4.optim.optimizer import get_rule, has_single_lr
from llama_c4.optim.stability_threshold import compute_preconditioner_factor, compute_stability_scale

NORM_TOLERANCE = 1e-2
"""The `norm` search stops when a step's relative improvement falls below this value."""


@dataclass(frozen=True, eq=False)
class Threshold:
    """Optimizer quantities that turn Hessian eigenvalues into relative sharpness.

    Attributes:
        lr: Learning rate; NaN if it is unknown.
        scale: Diagonal [D] of the matrix S for which training is unstable if the top eigenvalue of S H S exceeds 1,
            with H the Hessian. None if there is no optimizer state or no known stability threshold.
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

    @classmethod
    def from_optimizer(cls, optimizer: torch.optim.Optimizer, model: nn.Module, lr: float) -> Threshold:
        """Compute the threshold from the current state of an optimizer whose learning rate is set to `lr`."""
        parameters = [p for p in model.parameters() if p.requires_grad]
        ball = build_norm_ball(optimizer, FlatLayout.from_model(model), parameters)
        try:
            scale = compute_stability_scale(optimizer, parameters)
        except ValueError:  # no stability threshold is known for this optimizer
            return cls(lr, ball=ball, has_single_lr=has_single_lr(optimizer))
        return cls(lr, scale, ball, compute_preconditioner_factor(optimizer, parameters), has_single_lr(optimizer))


def build_norm_ball(
    optimizer: torch.optim.Optimizer, layout: FlatLayout, parameters: Sequence[nn.Parameter]
) -> Ball | None:
    """Build the unit ball whose extreme points are the optimizer's updates at lr = 1 without momentum.

    Returns None for optimizers other than sign descent and Muon, and if parameter groups have their own learning rates.
    """
    rule = get_rule(optimizer)
    if rule is None or not has_single_lr(optimizer):
        return None
    if rule.update_norm == "max":
        return Cube()
    if rule.update_norm == "spectral":
        radii = rule.step_sizes(optimizer.param_groups)
        named_parameters = zip(layout.slices, parameters, strict=True)
        return SpectralBalls(layout, {name: radii[p] for name, p in named_parameters if p in radii})
    return None


@dataclass(frozen=True)
class SearchResult:
    """Result of one search.

    Attributes:
        scalars: Estimates and their convergence diagnostics (see `is_diagnostic`), by key.
        num_hvps: Number of Hessian-vector products used.
        convergence: `GROUP/is_converged`, if the search decides it for a group of keys.
    """

    scalars: dict[str, float]
    num_hvps: int
    convergence: dict[str, bool] = field(default_factory=dict)


Search = Callable[[Objective, MatVec, ResumeState], SearchResult]
"""(Loss, its Hessian, state to resume from and to update in place) → result."""


def is_diagnostic(key: str) -> bool:
    """Check whether a key describes the convergence of a search. Such a value has no sampling error."""
    return any(marker in key for marker in ("_residual", "_converged", "asymmetry"))


@dataclass(frozen=True)
class SharpnessSearches:
    """The searches for one optimizer state.

    Attributes:
        threshold: The optimizer's learning rate and stability threshold.
        tolerance: Lanczos tolerance for each residual, relative to the largest eigenvalue.
        max_products: Maximum Hessian-vector products per Lanczos run. Each stores a vector [D].
        num_eigenvalues: Number of eigenvalues at each end of the Hessian's spectrum.
        seed: Seed of the random initial vectors.
    """

    threshold: Threshold
    tolerance: float
    max_products: int
    num_eigenvalues: int = 1
    seed: int = 0

    def select(self) -> dict[str, Search]:
        """Return the searches that apply to the optimizer, by name."""
        searches: dict[str, Search] = {"extremes": self._search_extremes}
        if self.threshold.scale is not None:
            searches["relative"] = self._search_relative
        # If all parameters share their learning rate and momentum, `relative` also yields the preconditioned sharpness.
        if isinstance(self.threshold.preconditioner, Tensor):
            searches["preconditioned"] = self._search_preconditioned
        if self.threshold.ball is not None:
            searches["norm"] = self._search_norm
        return searches

    def run_lanczos(self, operator: MatVec, state: ResumeState, *, top: int, bottom: int) -> Extremes:
        """Find the extreme eigenvalues of any operator with these settings."""
        extremes, _ = extreme_eigenvalues(
            operator,
            top=top,
            bottom=bottom,
            tolerance=self.tolerance,
            max_products=self.max_products,
            seed=self.seed,
            standing=state,
        )
        return extremes

    def _run_scaled_lanczos(self, hessian: MatVec, scale: Tensor | float | None, state: ResumeState) -> Extremes:
        assert isinstance(scale, Tensor)
        extremes, _ = relative_sharpness(
            hessian, scale, tolerance=self.tolerance, max_products=self.max_products, seed=self.seed, state=state
        )
        return extremes

    def _search_extremes(self, objective: Objective, hessian: MatVec, state: ResumeState) -> SearchResult:
        extremes = self.run_lanczos(hessian, state, top=self.num_eigenvalues, bottom=self.num_eigenvalues)
        scalars = {}
        for end, values in (("top", extremes.top), ("bottom", extremes.bottom)):
            for rank, ritz in enumerate(values, start=1):
                scalars[f"extremes/{end}_{rank}"] = ritz.value
                scalars[f"extremes/{end}_{rank}_residual"] = ritz.residual
        scalars["extremes/asymmetry"] = extremes.asymmetry
        if self.threshold.has_single_lr:
            scalars["sharpness/raw"] = extremes.top[0].value * self.threshold.lr / 2
        return SearchResult(scalars, extremes.products, {"extremes/is_converged": extremes.is_converged})

    def _search_relative(self, objective: Objective, hessian: MatVec, state: ResumeState) -> SearchResult:
        extremes = self._run_scaled_lanczos(hessian, self.threshold.scale, state)
        top = extremes.top[0]
        factor = self.threshold.preconditioner
        scalars = {"sharpness/relative": top.value, "sharpness/relative_residual": top.residual}
        if isinstance(factor, float):
            scalars["sharpness/preconditioned"] = top.value / factor
        scalars["sharpness/relative_asymmetry"] = extremes.asymmetry
        return SearchResult(scalars, extremes.products, {"sharpness/is_converged": extremes.is_converged})

    def _search_preconditioned(self, objective: Objective, hessian: MatVec, state: ResumeState) -> SearchResult:
        extremes = self._run_scaled_lanczos(hessian, self.threshold.preconditioner, state)
        top = extremes.top[0]
        scalars = {"sharpness/preconditioned": top.value, "sharpness/preconditioned_residual": top.residual}
        return SearchResult(scalars, extremes.products)

    def _search_norm(self, objective: Objective, hessian: MatVec, state: ResumeState) -> SearchResult:
        # The gradient must belong to the same loss as the Hessian, not to a training batch.
        gradient = objective.gradient()
        ball = self.threshold.ball
        assert ball is not None
        result = norm_sharpness(
            hessian, ball, starts=[gradient], random_starts=1, tolerance=NORM_TOLERANCE, seed=self.seed, state=state
        )
        relative = self.threshold.lr * result.value / (2 * dual_norm(ball, gradient))
        return SearchResult({"sharpness/norm": relative}, result.products)
