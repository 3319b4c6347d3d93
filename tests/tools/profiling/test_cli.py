"""Shared benchmark options and the results table."""

import re
from argparse import Namespace

import pytest

from llama_c4.tools.profiling.cli import (
    build_benchmark_parser,
    build_overrides,
    format_ratio,
    format_table,
    print_report,
)


def test_options_are_typed_and_map_to_overrides() -> None:
    options = build_benchmark_parser("", model="20m", micro_batch_size=4, warmup=2).parse_args(
        ["--model", "tiny", "--warmup", "0"]
    )
    assert vars(options) == {"model": "tiny", "micro_batch_size": 4, "warmup": 0}
    assert build_overrides(options) == ["model=tiny", "training.micro_batch_size=4"]


@pytest.mark.parametrize(
    ("args", "pattern"), [(["--rounds", "0"], r"--rounds: 0: .*>= 1"), (["--model", "tin"], "invalid choice: 'tin'")]
)
def test_invalid_option_is_rejected(args: list[str], pattern: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        build_benchmark_parser("", model="20m", rounds=2).parse_args(args)
    assert re.search(pattern, capsys.readouterr().err)


def test_table_shows_results_or_failure_reason(capsys: pytest.CaptureFixture[str]) -> None:
    results = {
        "ours": {"status": "measured", "seconds": [1.0, 2.0, 4.0]},
        "theirs": {"status": "measured", "seconds": [2.0, 2.0, 12.0]},
        "other": {"status": "missing", "reason": "No module named 'other'"},
    }
    columns = {
        "speedup": lambda row: format_ratio(row, results["ours"]),
        "rounds": lambda row: str(len(row["seconds"])),
    }
    assert format_table(columns, results).splitlines() == [
        "candidate  speedup  rounds",
        "ours         1.00x       3",
        "theirs       2.00x       3",
        "other      missing: No module named 'other'",
    ]
    print_report("toy", Namespace(rounds=3), columns, results)
    assert '{"benchmark": "toy", "rounds": 3, "results": {"ours"' in capsys.readouterr().out
    with pytest.raises(SystemExit):
        print_report("toy", Namespace(), columns, results | {"other": {"status": "error", "reason": "it is broken"}})
