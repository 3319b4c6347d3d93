"""What a statistic is given and what it gives: an update with everything that was seen of it, and named numbers.

Keys are `group/name`, with `/block` behind them for a part of the model; a number that was probed has its error beside
it as `key_error`. docs/dynamics.md tells what each is.

Letters: D parameters.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor

from llama_c4.dynamics.estimators.gradient_noise import NoiseAverage
from llama_c4.dynamics.flat_params import FlatLayout, Partition, by_layer
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.hvp_backends import Hessian
from llama_c4.dynamics.objective import Objective
from llama_c4.dynamics.recording.micro_batches import ProbeMicroBatches
from llama_c4.dynamics.recording.partial_result import PartialResult
from llama_c4.dynamics.recording.update_snapshot import Snapshot
from llama_c4.model.language_model import LanguageModel

WHOLE = ""
"""Name of the block that is the whole model."""


@dataclass(frozen=True)
class Found:
    """What a statistic has to tell.

    Attributes:
        numbers: Key → value, for a row of scalars.jsonl.
        arrays: Key → array, for the update's .npz.
    """

    numbers: dict[str, float] = field(default_factory=dict)
    arrays: dict[str, np.ndarray] = field(default_factory=dict)

    def state_dict(self) -> dict[str, Any]:
        """As a state can hold it."""
        return {"numbers": self.numbers, "arrays": {key: torch.from_numpy(a) for key, a in self.arrays.items()}}

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> Found:
        """What `state_dict` gave."""
        return cls(state["numbers"], {key: tensor.cpu().numpy() for key, tensor in state["arrays"].items()})


@dataclass(frozen=True, eq=False)
class Moment:
    """An update that is measured; the model has the weights from before the step, and its forms with two derivatives.

    Attributes:
        earlier: The update before it; None where that was not seen.
        micro_batches: Of an engine that holds their gradients apart; else None.
        is_exact: Whether every update takes the gradient of one and the same loss.
        objective: Its loss on the probe set.
        optimizer: Its state is that with which the step was made.
        noise: Average of the noise scale over the updates, to be added to.
        context_length: Targets of a sequence.
        before_product: To be called before every Hessian product of a search: raises Stopped when a stop was requested,
            and lets people know how far it is.
        hessian: How products with the Hessian of an objective are made.
        unfinished: What such a statistic had found when it was stopped.
    """

    seen: Snapshot
    earlier: Snapshot | None
    micro_batches: ProbeMicroBatches | None
    is_exact: bool
    model: LanguageModel
    objective: Objective
    optimizer: torch.optim.Optimizer
    noise: NoiseAverage
    context_length: int
    before_product: Callable[[], None]
    hessian: type[Hessian] = DoubleBackward
    unfinished: PartialResult = field(default_factory=PartialResult)

    @property
    def layout(self) -> FlatLayout:
        return self.objective.layout

    @property
    def weights(self) -> Tensor:
        """θ before the step, [D]."""
        assert self.seen.weights is not None
        return self.seen.weights

    @property
    def change(self) -> Tensor:
        """u, [D]."""
        assert self.seen.change is not None
        return self.seen.change


Statistic = Callable[[Moment], Found]


def blocks_of(layout: FlatLayout) -> Partition:
    """The whole model and each of its layers."""
    return {WHOLE: tuple(layout.places), **by_layer(layout)}


def key_of(name: str, block: str) -> str:
    return f"{name}/{block}" if block else name
