"""Line probes: the loss at several points along the update that follows a checkpoint.

The loss is measured along the whole update, and along the update of each parameter block (layer) separately.
"""

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
from torch import Tensor

from llama_c4.analysis.measurement import MeasurementResult, Part, PartProgress
from llama_c4.dynamics.estimators.line_probe import probe_line
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.dynamics.recording.context import build_parameter_blocks
from llama_c4.dynamics.recording.progress import MeasurementProgress
from llama_c4.dynamics.recording.statistics import summarize_line
from llama_c4.model.language_model import LanguageModel
from llama_c4.storage.metrics.records import from_strict, to_strict

WHOLE_STEP = "whole"
"""Name of the part that updates all layers together."""


class LineMeasurement:
    """The `Measurement` of the loss along an update.

    Results use the same `line/` keys as measurements during training, with a `/BLOCK` suffix for a single block.

    Args:
        model: Holds the checkpoint's weights.
        probe_set: The fixed batches on which the loss is evaluated.
        weight_delta: The next update, as a flat vector. Blocks that it does not change are skipped.
        progress: Logs progress messages.
    """

    name = "line"

    def __init__(
        self, model: LanguageModel, probe_set: ProbeSet, weight_delta: Tensor, progress: MeasurementProgress
    ) -> None:
        self._model = model
        self._objective = Objective(model, probe_set)
        self._progress = progress
        self.settings: Mapping[str, Any] = {"probe_set": probe_set.label}
        self._weight_delta = weight_delta
        self._blocks = build_parameter_blocks(self._objective.layout)  # the block "" is the whole model

        updated = {name for name, step in self._objective.layout.named_views(weight_delta) if step.any()}
        self.parts = tuple(block or WHOLE_STEP for block, names in self._blocks.items() if updated.intersection(names))

    def run(self, name: str, part: Part) -> None:
        """Run one line probe unless it is already done."""
        if part.read():
            return
        self._progress.begin(f"{self.name}, {name}")
        block = name.removeprefix(WHOLE_STEP)
        step = self._objective.layout.masked(self._weight_delta, self._blocks[block])
        line = probe_line(self._objective, step, self._model.token_losses)
        result = summarize_line(line, block)
        arrays = {key: array.tolist() for key, array in result.arrays.items()}
        part.save(to_strict({**result.scalars, **arrays}), is_done=True)

    def collect(self, progress: Mapping[str, PartProgress]) -> MeasurementResult | None:
        """Merge all line probes and add the interaction: the sum of per-block loss changes minus the joint change."""
        if not all(progress.values()):
            return None
        merged: dict[str, Any] = {}
        for result in progress.values():
            merged.update(from_strict(result))
        arrays = {key: np.array(value) for key, value in merged.items() if isinstance(value, list)}
        scalars = {key: value for key, value in merged.items() if key not in arrays}

        block_sum = math.fsum(scalars[f"line/change/{block}"] for block in self.parts if block != WHOLE_STEP)
        scalars["line/interaction"] = block_sum - scalars["line/change"]
        return MeasurementResult(scalars, arrays)
