"""A CPU run keeps its fitted batch sizes when it resumes."""

from pathlib import Path

import pytest

from llama_c4.config.stored import load_config
from llama_c4.run.checks import memory_fit
from llama_c4.run.checks.estimate import estimate_run_memory
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records


@pytest.mark.slow
def test_a_fitted_run_resumes_bit_exactly_with_more_memory(
    micro: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    overrides = [*micro, "training.micro_batch_size=8", "runtime.fit_micro_batch=true"]
    whole = compose_config([*overrides, "run.name=whole"])
    resumed = compose_config([*overrides, "run.name=resumed"])
    required_bytes = estimate_run_memory(whole, "cpu")
    with monkeypatch.context() as small_host:
        small_host.setattr(memory_fit, "read_total_memory", lambda device: required_bytes)
        assert run_training(whole) == 0
        assert run_training(resumed, stop=StopAt(5)) == StopAt.exit_code
    assert run_training(resumed) == 0
    runs = tmp_path / "runs"
    assert load_config(runs / "resumed").training.micro_batch_size <= 4
    assert records(runs / "resumed") == records(runs / "whole")
    assert_same(final_parts(runs / "resumed"), final_parts(runs / "whole"))
