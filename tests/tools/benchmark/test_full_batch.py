"""A minimal gradient accumulation benchmark."""

import pytest

from llama_c4.tools.benchmark import full_batch
from tests.tools.benchmark.commands import Compare


@pytest.mark.slow
def test_accumulators_are_compared_with_a_plain_pass(compare: Compare) -> None:
    args = "--model tiny --context-length 16 --micro-batch-size 1 --rounds 1 --warmup 1"
    lines, record = compare(full_batch, args, "--accumulators", "float32,int64")
    assert list(record["results"]) == ["forward-backward", "float32", "int64"]
    assert lines[1].split()[2:] == ["0.0%"] and min(record["results"]["int64"]["seconds"]) > 0


def test_unknown_accumulator_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        full_batch.main(["--accumulators", "float32,int"])
    message = capsys.readouterr().err
    assert "'int'" in message and "float32, compensated" in message
