"""The loss along the update that follows a state: of the whole step, and of the step of each block alone."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
from torch import Tensor

from llama_c4.analysis.measurement import Findings, PartProgress
from llama_c4.analysis.partial_results import Part
from llama_c4.dynamics.estimators.line_probe import probe_line
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.dynamics.recording.context import blocks_of
from llama_c4.dynamics.recording.first_order import along
from llama_c4.dynamics.recording.progress import MeasurementProgress
from llama_c4.metrics.records import from_strict, to_strict
from llama_c4.model.language_model import LanguageModel

WHOLE_STEP = "whole"
"""Part for all blocks together."""


class LineStudy:
    """Implements `Study`. Its numbers are the `line/` of a run, with `/BLOCK` behind those of a block.

    Args:
        model: Has the weights of the state.
        change: u, [D], the update that follows; a block that it leaves alone is no part.
    """

    name = "line"

    def __init__(self, model: LanguageModel, probe_set: ProbeSet, change: Tensor, waiting: MeasurementProgress) -> None:
        self._model, self._objective, self._waiting = model, Objective(model, probe_set), waiting
        self.settings: Mapping[str, Any] = {"probe_set": f"{probe_set.name}:{probe_set.digest[:16]}"}
        self._change, self._blocks = change, blocks_of(self._objective.layout)
        moving = {name for name, step in self._objective.layout.named_views(change) if step.any()}
        self.parts = tuple(block or WHOLE_STEP for block, names in self._blocks.items() if moving.intersection(names))

    def run(self, name: str, part: Part) -> None:
        """Measure one line, unless it was."""
        if part.read():
            return
        self._waiting.begin(f"{self.name}, {name}")
        block = name.removeprefix(WHOLE_STEP)
        step = self._objective.layout.masked(self._change, self._blocks[block])
        found = along(probe_line(self._objective, step, self._model.token_losses), block)
        part.save(to_strict({**found.numbers, **{k: a.tolist() for k, a in found.arrays.items()}}), is_done=True)

    def collect(self, progress: Mapping[str, PartProgress]) -> Findings | None:
        """All lines, and by how much the blocks' own changes of the loss exceed the joint one."""
        if not all(progress.values()):
            return None
        found = {key: value for done in progress.values() for key, value in from_strict(done).items()}
        arrays = {key: np.array(value) for key, value in found.items() if isinstance(value, list)}
        numbers = {key: value for key, value in found.items() if key not in arrays}
        single = math.fsum(numbers[f"line/change/{block}"] for block in self.parts if block != WHOLE_STEP)
        return Findings(numbers | {"line/interaction": single - numbers["line/change"]}, arrays)
