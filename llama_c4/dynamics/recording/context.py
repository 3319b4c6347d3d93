"""Input and output types of the statistics that are recorded during training.

Keys have the form `group/name`, or `group/name/block` for a parameter block (a layer). The standard error of a value
measured on the probe set is stored as `KEY_error`. docs/appendix/formats.md defines every key.

Notation: D = number of parameters.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor

from llama_c4.dynamics.estimators.gradient_noise import NoiseAverage
from llama_c4.dynamics.flat_params import FlatLayout, Partition, by_layer
from llama_c4.dynamics.hvp import DoubleBackward, Hessian
from llama_c4.dynamics.objective import Objective
from llama_c4.dynamics.recording.micro_batches import MicroBatchStats
from llama_c4.dynamics.recording.progress import PartialResult
from llama_c4.dynamics.recording.update_snapshot import Snapshot
from llama_c4.model.language_model import LanguageModel

WHOLE_MODEL = ""
"""Name of the parameter block that contains all parameters."""


@dataclass(frozen=True)
class StatisticResult:
    """Output of one statistic.

    Attributes:
        scalars: Values for the update's row in scalars.jsonl.
        arrays: Arrays for the update's .npz file.
    """

    scalars: dict[str, float] = field(default_factory=dict)
    arrays: dict[str, np.ndarray] = field(default_factory=dict)

    def state_dict(self) -> dict[str, Any]:
        """Convert the result for a checkpoint, with arrays as tensors."""
        return {"numbers": self.scalars, "arrays": {key: torch.from_numpy(a) for key, a in self.arrays.items()}}

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> StatisticResult:
        """Rebuild a result from `state_dict`."""
        return cls(state["numbers"], {key: tensor.cpu().numpy() for key, tensor in state["arrays"].items()})


@dataclass(frozen=True, eq=False)
class UpdateContext:
    """Everything that a statistic needs to measure one update.

    The model has the weights from before the optimizer step and is configured for second derivatives if needed.

    Attributes:
        snapshot: The update being measured.
        previous: The preceding update; None if the recorder did not copy it.
        micro_batches: Per-micro-batch gradient statistics; None if the engine does not expose separate gradients.
        is_full_batch: True if every update trains on the same data.
        model: The model being trained.
        objective: The model's loss on the probe set.
        optimizer: Holds the optimizer state that produced the step.
        noise: Moving average of the gradient noise scale, which the noise statistic updates.
        context_length: Tokens per sequence.
        before_hvp: Hook to call before every Hessian-vector product (HVP) of an iterative estimator. It reports
            progress and raises `Stopped` if a stop was requested.
        hessian: HVP operator class.
        partial_result: Saved progress of an interrupted iterative estimator.
    """

    snapshot: Snapshot
    previous: Snapshot | None
    micro_batches: MicroBatchStats | None
    is_full_batch: bool
    model: LanguageModel
    objective: Objective
    optimizer: torch.optim.Optimizer
    noise: NoiseAverage
    context_length: int
    before_hvp: Callable[[], None]
    hessian: type[Hessian] = DoubleBackward
    partial_result: PartialResult = field(default_factory=PartialResult)

    @property
    def layout(self) -> FlatLayout:
        return self.objective.layout

    @property
    def weights(self) -> Tensor:
        """θ before the step, [D]."""
        assert self.snapshot.weights is not None
        return self.snapshot.weights

    @property
    def weight_delta(self) -> Tensor:
        """Weight update u = θ_after - θ_before, [D]."""
        assert self.snapshot.change is not None
        return self.snapshot.change


def build_parameter_blocks(layout: FlatLayout) -> Partition:
    """Build the parameter blocks that statistics are reported for: the whole model and each layer."""
    return {WHOLE_MODEL: tuple(layout.slices), **by_layer(layout)}


def format_key(name: str, block: str) -> str:
    return f"{name}/{block}" if block else name
