"""Alignment of gradient noise and of consensus errors with the Hessian, at one state.

With ḡ and H the gradient and the Hessian of the mean loss over the targets of one virtual epoch:

    noise       v_k = g_k - ḡ, with g_k the gradient of the k-th drawn batch, as large as one of training
    random      elements ±1, independent
    consensus   e_i = x_i - x̄ of the packed workers, with H at x̄

Each kind gives the means of v'Hv and |v|, and Σ v'Hv / Σ |v|² (see `dynamics.quadratic_forms`). A part is one pass over
the epoch for some directions of a kind. It keeps the number of blocks done and a sum for each direction; gradients of a
noise part that is taken up again, three hundredths of its work, are made anew.

Letters: D parameters.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from statistics import fmean
from typing import Any

import torch
from torch import Tensor

from llama_c4.analysis.epoch_data import Epoch
from llama_c4.analysis.measurement import Findings, PartProgress
from llama_c4.analysis.partial_results import Part
from llama_c4.analysis.settings import AnalysisConfig
from llama_c4.data.batch import Batch
from llama_c4.dynamics.estimators.quadratic_forms import summarize
from llama_c4.dynamics.flat_params import dot, norm
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.hvp_backends import Hessian
from llama_c4.dynamics.linear_operators import random_signs
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.dynamics.recording.progress import MeasurementProgress
from llama_c4.model.language_model import LanguageModel
from llama_c4.runtime.seeding import generator

_ROUNDING = 10
"""Noise below so many units in the last place of its gradient is none: the batches hold the same tokens."""

Facts = list[dict[str, float]]


class AlignmentStudy:
    """Implements `Study`.

    Args:
        model: Has the weights of the state and second derivatives while a part runs.
        epoch: The tokens of gradient and Hessian.
        workers: Name → tensor of every packed worker whose distance from the model is measured.
        batch_size: Blocks of one Hessian product.
    """

    def __init__(
        self,
        model: LanguageModel,
        epoch: Epoch,
        workers: Sequence[Mapping[str, Tensor]],
        config: AnalysisConfig,
        *,
        batch_size: int,
        waiting: MeasurementProgress,
        hessian: type[Hessian] = DoubleBackward,
    ) -> None:
        self._model, self._epoch, self._workers, self._waiting = model, epoch, workers, waiting
        self._seed, self._size, self._hessian = config.seed, batch_size, hessian
        self.name = f"alignment_{epoch.name}"
        order = torch.randperm(epoch.num_batches, generator=generator(config.seed, "batches of an analysis")).tolist()
        members: dict[str, Sequence[int]] = {
            "noise": sorted(order[: config.noise_samples]),
            "random": range(config.random_samples),
            "consensus": range(len(workers)),
        }
        self.settings: Mapping[str, Any] = {
            "seed": config.seed,
            "updates": len(epoch.updates),
            **{f"{kind}_directions": len(own) for kind, own in members.items()},
            "directions_at_once": config.directions_at_once,
        }
        self._members = {
            f"{kind}_{first:04d}": own[first : first + config.directions_at_once]
            for kind, own in members.items()
            for first in range(0, len(own), config.directions_at_once)
        }
        self.parts = tuple(self._members)

    def run(self, name: str, part: Part) -> None:
        """Sum v'Hv over the epoch for the directions of a part."""
        members, num_blocks = self._members[name], self._epoch.num_blocks
        done = part.read() or {"num_blocks": 0, "sums": [0.0] * len(members)}
        if done["num_blocks"] == num_blocks:
            return
        directions, done["directions"] = self._directions(name.partition("_")[0], members)
        self._waiting.begin(f"{self.name}, {name}", steps=-(-(num_blocks - done["num_blocks"]) // self._size))
        for batch in self._epoch.blocks(self._size, first=done["num_blocks"]):
            self._waiting.step()
            forms = self._hessian(self._objective(batch)).quadratic_forms(directions)
            done["sums"] = [total + form * batch.num_targets for total, form in zip(done["sums"], forms, strict=True)]
            done["num_blocks"] += len(batch.tokens)
            part.save(done, is_done=done["num_blocks"] == num_blocks)

    def collect(self, progress: Mapping[str, PartProgress]) -> Findings | None:
        """KIND/form, KIND/curvature and so on, as `dynamics.quadratic_forms` names them."""
        if any(done.get("num_blocks") != self._epoch.num_blocks for done in progress.values()):
            return None
        num_targets = self._epoch.num_blocks * self._epoch.context_length
        record: dict[str, Any] = {"num_targets": num_targets}
        for kind in dict.fromkeys(name.partition("_")[0] for name in self.parts):
            own = [done for name, done in progress.items() if name.startswith(f"{kind}_")]
            forms = [total / num_targets for done in own for total in done["sums"]]
            facts: Facts = [fact for done in own for fact in done["directions"]]
            summary = summarize(forms, [fact["squared_norm"] for fact in facts])
            record |= {f"{kind}/{name}": value for name, value in asdict(summary).items()}
            if kind == "noise":
                record["noise/batch_gradient_norm"] = fmean(fact["gradient_norm"] for fact in facts)
                record["noise/gradient_norm"] = facts[0]["mean_gradient_norm"]
        return Findings(record)

    def _directions(self, kind: str, members: Sequence[int]) -> tuple[list[Tensor], Facts]:
        """Vectors [D], and what is kept about each of them."""
        if kind == "noise":
            return self._noise(members)
        objective = self._objective(next(iter(self._epoch.blocks(1))))
        if kind == "random":
            vectors = [random_signs(objective, self._seed, index) for index in members]
        else:
            center = objective.weights()
            vectors = [objective.layout.flatten(self._workers[worker]).to(center) - center for worker in members]
        return vectors, [{"squared_norm": dot(v, v)} for v in vectors]

    def _noise(self, members: Sequence[int]) -> tuple[list[Tensor], Facts]:
        """g_k - ḡ of the drawn batches, by one pass of gradients over the epoch."""
        dtype = self._model.output_head.dtype
        total, num_targets, drawn = None, 0, dict[int, Tensor]()
        for index in range(self._epoch.num_batches):
            gradient, own = self._gradient_sum(self._epoch.batch(index, self._size))
            if index in members:
                drawn[index] = gradient / own
            total, num_targets = gradient if total is None else total.add_(gradient), num_targets + own
        assert total is not None
        mean = total.div_(num_targets)
        vectors, facts = [], []
        for gradient in (drawn.pop(index) for index in members):
            size = norm(gradient)
            noise = gradient.sub_(mean).to(dtype)
            if norm(noise) <= _ROUNDING * torch.finfo(dtype).eps * size:
                noise.zero_()
            facts.append({"squared_norm": dot(noise, noise), "gradient_norm": size, "mean_gradient_norm": norm(mean)})
            vectors.append(noise)
        return vectors, facts

    def _gradient_sum(self, pieces: Iterable[Batch]) -> tuple[Tensor, int]:
        """The gradient of the summed loss of one batch, [D] float64, and its targets."""
        total, num_targets = None, 0
        for piece in pieces:
            objective = self._objective(piece)
            total = objective.zeros() if total is None else total
            objective.add(total, objective.gradients_of_sum(piece), over=1)
            num_targets += piece.num_targets
        assert total is not None
        return total, num_targets

    def _objective(self, batch: Batch) -> Objective:
        return Objective(self._model, ProbeSet(self._epoch.name, (batch,)))
