"""Fallback when CUDA graph capture fails."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from llama_c4.commands.train import train_main
from llama_c4.trainer.cuda_graphs import GraphedSyncEngine
from tests.end_to_end.runs import assert_same, final_parts, records


@pytest.mark.slow
def test_failed_graph_capture_is_logged_and_training_continues(
    micro: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(work: Callable[[], None], pool: Any) -> Callable[[], None]:
        raise RuntimeError("operation not permitted when stream is capturing")

    assert train_main([*micro, "run.name=plain"]) == 0
    monkeypatch.setattr("llama_c4.run.build.SyncEngine", partial(GraphedSyncEngine, record=fail))
    assert train_main(micro) == 0
    run, plain = tmp_path / "runs" / "micro", tmp_path / "runs" / "plain"
    assert (run / "run.log").read_text().count("operation not permitted when stream") == 1
    assert records(run) == records(plain)
    assert_same(final_parts(run), final_parts(plain))
