"""Alignment of gradient noise and other directions with the Hessian at one checkpoint.

Let ḡ and H be the gradient and Hessian of the mean loss over one virtual epoch. There are three kinds of directions:

    noise       v_k = g_k - ḡ, where g_k is the gradient of the k-th sampled batch, of the size used in training
    random      Rademacher vectors (independent elements ±1)
    consensus   e_i = x_i - x̄, the deviation of worker i's weights from the workers' mean, with H evaluated at x̄

For each kind we report the means of v'Hv and |v|, and Σ v'Hv / Σ |v|² (see `QuadraticForms`).
For random directions, this quotient has the expectation tr H / D, the baseline for the other kinds.

Each part is one pass over the epoch for a group of directions of one kind. It saves the number of finished sequences
(under the key `num_blocks`) and a running sum per direction. Noise directions are not saved: a resumed part recomputes
their gradients, which is about 3% of its work.

Notation: D = number of parameters.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import fmean
from typing import Any

import torch
from torch import Tensor

from llama_c4.analysis.epoch_data import Epoch
from llama_c4.analysis.measurement import MeasurementResult, Part, PartProgress
from llama_c4.analysis.settings import AnalysisConfig
from llama_c4.data.batch import Batch
from llama_c4.dynamics.estimators.spectrum import Estimate
from llama_c4.dynamics.flat_params import dot, norm
from llama_c4.dynamics.hvp import DoubleBackward, Hessian
from llama_c4.dynamics.linear_operators import random_signs
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.dynamics.recording.progress import MeasurementProgress
from llama_c4.model.language_model import LanguageModel
from llama_c4.runtime.seeding import make_generator

_ROUNDING_ULPS = 10
"""Noise within this many ULPs of the gradient norm is treated as zero: the batches contain the same tokens."""

DirectionStats = list[dict[str, float]]


@dataclass(frozen=True, kw_only=True)
class QuadraticForms:
    """Summary of v'Hv over a family of n directions. The field names are keys in analysis files.

    Attributes:
        num_directions: n.
        form: Σ v'Hv / n, signed.
        form_error: Standard error of `form` across directions; NaN for a single direction.
        curvature: Σ v'Hv / Σ |v|²; None if all directions are zero.
        curvature_error: First-order (delta method) standard error of `curvature`.
        norm: Σ |v| / n.
    """

    num_directions: int
    form: float
    form_error: float
    curvature: float | None
    curvature_error: float | None
    norm: float


def summarize(forms: Sequence[float], squared_norms: Sequence[float]) -> QuadraticForms:
    """Summarize the quadratic forms of a family of directions.

    Args:
        forms: v'Hv for each direction.
        squared_norms: |v|² for each direction.
    """
    curvature = curvature_error = None
    mean_square = fmean(squared_norms)
    if mean_square:
        curvature = fmean(forms) / mean_square
        residuals = [form - curvature * square for form, square in zip(forms, squared_norms, strict=True)]
        curvature_error = Estimate.from_samples(residuals).error / mean_square
    return QuadraticForms(
        num_directions=len(forms),
        form=fmean(forms),
        form_error=Estimate.from_samples(forms).error,
        curvature=curvature,
        curvature_error=curvature_error,
        norm=fmean(map(math.sqrt, squared_norms)),
    )


class AlignmentMeasurement:
    """The `Measurement` of v'Hv along noise, random and consensus directions.

    Args:
        model: Holds the checkpoint's weights. Call `run` inside `use_hvp_backend` for this model.
        epoch: Data for the gradient and the Hessian.
        workers: Weights of each worker whose consensus error is measured.
        config: Provides the seed and the numbers of directions.
        batch_size: Sequences per Hessian-vector product (HVP).
        progress: Logs progress messages.
        hessian: Class that computes HVPs, exactly or by finite differences.
    """

    def __init__(
        self,
        model: LanguageModel,
        epoch: Epoch,
        workers: Sequence[Mapping[str, Tensor]],
        config: AnalysisConfig,
        *,
        batch_size: int,
        progress: MeasurementProgress,
        hessian: type[Hessian] = DoubleBackward,
    ) -> None:
        self._model = model
        self._epoch = epoch
        self._workers = workers
        self._progress = progress
        self._seed = config.seed
        self._batch_size = batch_size
        self._hessian = hessian
        self.name = f"alignment_{epoch.name}"

        generator = make_generator(config.seed, "batches of an analysis")
        shuffled_batches = torch.randperm(epoch.num_batches, generator=generator).tolist()
        indices_by_kind: dict[str, Sequence[int]] = {
            "noise": sorted(shuffled_batches[: config.noise_samples]),
            "random": range(config.random_samples),
            "consensus": range(len(workers)),
        }
        self.settings: Mapping[str, Any] = {
            "seed": config.seed,
            "updates": len(epoch.updates),
            "noise_directions": len(indices_by_kind["noise"]),
            "random_directions": len(indices_by_kind["random"]),
            "consensus_directions": len(indices_by_kind["consensus"]),
            "directions_at_once": config.directions_at_once,
        }

        self._part_indices: dict[str, Sequence[int]] = {}
        for kind, indices in indices_by_kind.items():
            for first in range(0, len(indices), config.directions_at_once):
                self._part_indices[f"{kind}_{first:04d}"] = indices[first : first + config.directions_at_once]
        self.parts = tuple(self._part_indices)

    def run(self, name: str, part: Part) -> None:
        """Accumulate v'Hv over the epoch for the directions of one part, saving its progress in `part`."""
        indices = self._part_indices[name]
        num_sequences = self._epoch.num_sequences
        saved = part.read() or {"num_blocks": 0, "sums": [0.0] * len(indices)}
        if saved["num_blocks"] == num_sequences:
            return

        kind = name.partition("_")[0]
        directions, stats = self._build_directions(kind, indices)
        saved["directions"] = stats

        remaining_sequences = num_sequences - saved["num_blocks"]
        self._progress.begin(f"{self.name}, {name}", steps=math.ceil(remaining_sequences / self._batch_size))
        for batch in self._epoch.iter_sequences(self._batch_size, first=saved["num_blocks"]):
            self._progress.step()
            forms = self._hessian(self._build_objective(batch)).quadratic_forms(directions)
            saved["sums"] = [total + form * batch.num_targets for total, form in zip(saved["sums"], forms, strict=True)]
            saved["num_blocks"] += len(batch.tokens)
            part.save(saved, is_done=saved["num_blocks"] == num_sequences)

    def collect(self, progress: Mapping[str, PartProgress]) -> MeasurementResult | None:
        """Summarize each kind as KIND/form, KIND/curvature and the other fields of `QuadraticForms`."""
        is_finished = all(saved.get("num_blocks") == self._epoch.num_sequences for saved in progress.values())
        if not is_finished:
            return None

        num_targets = self._epoch.num_sequences * self._epoch.context_length
        record: dict[str, Any] = {"num_targets": num_targets}
        kinds = dict.fromkeys(name.partition("_")[0] for name in self.parts)
        for kind in kinds:
            forms: list[float] = []
            stats: DirectionStats = []
            for part_name, saved in progress.items():
                if part_name.startswith(f"{kind}_"):
                    forms += [total / num_targets for total in saved["sums"]]
                    stats += saved["directions"]

            summary = summarize(forms, [entry["squared_norm"] for entry in stats])
            record |= {f"{kind}/{name}": value for name, value in asdict(summary).items()}
            if kind == "noise":
                record["noise/batch_gradient_norm"] = fmean(entry["gradient_norm"] for entry in stats)
                record["noise/gradient_norm"] = stats[0]["mean_gradient_norm"]
        return MeasurementResult(record)

    def _build_directions(self, kind: str, indices: Sequence[int]) -> tuple[list[Tensor], DirectionStats]:
        """Build the direction vectors [D] and the statistics that are saved for each."""
        if kind == "noise":
            return self._build_noise_directions(indices)

        # The objective supplies only the weights and their layout here, so any batch will do.
        first_sequence = next(self._epoch.iter_sequences(1))
        objective = self._build_objective(first_sequence)
        if kind == "random":
            vectors = [random_signs(objective, self._seed, index) for index in indices]
        else:
            mean_weights = objective.weights()
            vectors = [
                objective.layout.flatten(self._workers[worker]).to(mean_weights) - mean_weights for worker in indices
            ]
        stats = [{"squared_norm": dot(vector, vector)} for vector in vectors]
        return vectors, stats

    def _build_noise_directions(self, indices: Sequence[int]) -> tuple[list[Tensor], DirectionStats]:
        """Compute g_k - ḡ for the sampled batches in one gradient pass over the epoch."""
        dtype = self._model.dtype
        total = None
        num_targets = 0
        sampled: dict[int, Tensor] = {}  # batch index → g_k
        for index in range(self._epoch.num_batches):
            gradient, batch_targets = self._gradient_sum(self._epoch.batch(index, self._batch_size))
            if index in indices:
                sampled[index] = gradient / batch_targets
            total = gradient if total is None else total.add_(gradient)
            num_targets += batch_targets
        assert total is not None
        mean = total.div_(num_targets)

        vectors, stats = [], []
        for index in indices:
            gradient = sampled.pop(index)  # frees each float64 gradient once its noise is converted
            gradient_norm = norm(gradient)
            noise = gradient.sub_(mean).to(dtype)
            if norm(noise) <= _ROUNDING_ULPS * torch.finfo(dtype).eps * gradient_norm:
                noise.zero_()
            stats.append(
                {"squared_norm": dot(noise, noise), "gradient_norm": gradient_norm, "mean_gradient_norm": norm(mean)}
            )
            vectors.append(noise)
        return vectors, stats

    def _gradient_sum(self, chunks: Iterable[Batch]) -> tuple[Tensor, int]:
        """Compute the gradient of one batch's summed loss, [D] float64, and its number of tokens."""
        total = None
        num_targets = 0
        for chunk in chunks:
            objective = self._build_objective(chunk)
            if total is None:
                total = objective.zeros()
            objective.add(total, objective.gradients_of_sum(chunk), over=1)  # total += gradients; `over` is a divisor
            num_targets += chunk.num_targets
        assert total is not None
        return total, num_targets

    def _build_objective(self, batch: Batch) -> Objective:
        return Objective(self._model, ProbeSet(self._epoch.name, (batch,)))
