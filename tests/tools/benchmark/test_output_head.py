"""The output head benchmark: every available implementation matches the float64 gradients."""

import pytest
import torch
from torch import Tensor

from llama_c4.model.ops.tiling import CHUNK_ROWS
from llama_c4.tools.benchmark import output_head
from llama_c4.tools.benchmark.gpu_suite import TRIAL_ARGS
from llama_c4.tools.benchmark.output_head import CANDIDATES, Head
from tests.tools.benchmark.commands import Compare


@pytest.mark.slow
def test_losses_match_float64_and_missing_ones_are_reported(monkeypatch: pytest.MonkeyPatch, compare: Compare) -> None:
    def missing() -> output_head.HeadLoss:
        raise ImportError("no kernels of others here")

    names = ["plain", "chunked", "torch, chunked"]
    available = {name: CANDIDATES[name] for name in names}
    monkeypatch.setattr(output_head, "CANDIDATES", available | {"theirs": missing})
    _, record = compare(output_head, TRIAL_ARGS["output-head"])
    results = record["results"]
    assert results.pop("theirs") == {"status": "missing", "reason": "no kernels of others here"}
    assert list(results) == names
    for result in results.values():
        assert 1e-4 < result["error"] < 2e-2 and len(result["seconds"]) == 1  # bfloat16 has 8 bits


def test_error_covers_a_full_chunk() -> None:
    row_counts: list[int] = []

    def recording_loss(hidden: Tensor, weight: Tensor, labels: Tensor) -> Tensor:
        row_counts.append(len(hidden))
        return CANDIDATES["plain"]()(hidden, weight, labels)

    rows = 2 * CHUNK_ROWS["cuda"]
    Head(rows, hidden_size=2, vocabulary=3, device=torch.device("cpu")).error(recording_loss)
    assert CHUNK_ROWS["cuda"] < row_counts[0] < rows
