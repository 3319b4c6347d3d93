"""Passes that are split across ranks: equal statistics, shared work, restored models and recoverable errors."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
import torch

from llama_c4.dynamics.hvp import HVP_BACKENDS, DoubleBackward, use_hvp_backend
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.dynamics.passes import LOCAL_PASSES, DistributedPasses, PassResult
from llama_c4.dynamics.recording.statistics import STATISTICS
from llama_c4.runtime.distributed.ranks import SINGLE_PROCESS, Ranks
from llama_c4.runtime.torch_modes import preserve_state
from tests.dynamics.cases import dense_hessian, ragged_set, random_batch, relative_error
from tests.dynamics.known_update import build_context
from tests.tiny_training import bitwise_equal, weights
from tests.warm_start import WarmStart


def fail_on(failing: int, share: Sequence[int]) -> PassResult:
    if failing in share:
        raise MemoryError(f"item {failing}")
    return torch.tensor(sum(share)), list(share)


def measure(ranks: Ranks) -> dict[str, Any]:
    """Measure on rank 0, while the other ranks have different weights."""
    context, results = build_context(), dict[str, Any]()
    model: Any = context.model
    with torch.no_grad():
        model.norm.weight += ranks.rank
    before = weights(model)
    passes = DistributedPasses(ranks, model) if ranks.size > 1 else LOCAL_PASSES
    context = replace(context, objective=Objective(model, ragged_set(), passes))
    if ranks.is_rank_zero:
        with ranks.rank_zero_work(), preserve_state(model):
            for failing in (0, 5):  # on rank 0 and on the last rank
                with pytest.raises(Exception, match=f"item {failing}") as error, passes.measuring():
                    passes.run(partial(fail_on, failing), range(6))
                results[f"error {failing}"] = str(error.value)
            results["sum"] = passes.run(partial(fail_on, -1), range(2))  # fewer items than ranks
            for backend, hessian in HVP_BACKENDS.items():
                with passes.measuring(partial(use_hvp_backend, backend, model)):
                    for name in ("noise", "line", "curvature", "blocks"):
                        results[f"{backend} {name}"] = (
                            STATISTICS[name].measure(replace(context, hessian=hessian)).scalars
                        )
            with passes.measuring(partial(use_hvp_backend, "exact", model)):
                results["product"] = DoubleBackward(context.objective)(context.weight_delta)
    ranks.agree()
    assert bitwise_equal(weights(model), before) and model.training and torch.is_grad_enabled()

    objective = Objective(model, ProbeSet("seven", tuple(random_batch(1, index) for index in range(7))), passes)
    with patch.object(type(model), "loss_sum", autospec=True, side_effect=type(model).loss_sum) as loss_sum:
        if ranks.is_rank_zero:
            with ranks.rank_zero_work(), passes.measuring():
                objective.gradient()
        ranks.agree()
    return results | {"batches": loss_sum.call_count}


@pytest.mark.release
def test_three_ranks_share_the_passes_and_match_one_process(warm: WarmStart) -> None:
    results, expected = warm.call_on_ranks(3, measure), measure(SINGLE_PROCESS)
    assert [result["batches"] for result in results] == [3, 2, 2]
    actual = results[0]
    assert (actual["error 0"], actual["error 5"]) == ("item 0", "on rank 2: MemoryError: item 5")
    assert actual["sum"] == (1, [0, 1])
    assert relative_error(actual["product"], dense_hessian() @ build_context().weight_delta) < 1e-12
    for key in (key for key in expected if key.startswith(tuple(HVP_BACKENDS))):
        # Finite differences divide rounding errors by the step size.
        tolerance = 1e-12 if key.startswith("exact") else 1e-9
        assert expected[key] and actual[key] == pytest.approx(expected[key], rel=tolerance, abs=tolerance, nan_ok=True)
