"""The smallest run to measure, and a fixture that measures runs in forked processes."""

from collections.abc import Mapping
from multiprocessing.context import ForkServerContext
from multiprocessing.forkserver import set_forkserver_preload

import pytest

from llama_c4.tools.profiling import measure
from llama_c4.tools.profiling.interleave import Candidate, Result, run_interleaved
from tests.micro_run import BUDGET, DATA, SHAPE

TUNABLE_BUDGET = [item for item in BUDGET if "micro_batch_size" not in item]  # overrides are not tuned
SMALLEST = [*SHAPE, *DATA, *TUNABLE_BUDGET, "runtime.device=cpu", "runtime.threads=1"]


@pytest.fixture(autouse=True)
def _forks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Measure training runs in forked processes too, to avoid importing torch and the trainer again."""

    def in_forks(candidates: Mapping[str, Candidate], *, limit_seconds: float, forks: bool) -> dict[str, Result]:
        return run_interleaved(candidates, limit_seconds=limit_seconds)

    preload = ["torch._dynamo", "llama_c4.tools.profiling.timed_run"]
    monkeypatch.setattr(ForkServerContext, "set_forkserver_preload", lambda *_: set_forkserver_preload(preload))
    monkeypatch.setattr(measure, "run_interleaved", in_forks)
