"""What the comparisons share: options with their bounds, and a table."""

from __future__ import annotations

from argparse import Namespace

import pytest

from llama_c4.tuning.cli import overrides_of, parser_of, report, table, times


def test_options_have_the_type_of_their_defaults_and_choose_a_run() -> None:
    options = parser_of("", model="20m", micro_batch_size=4, warmup=2).parse_args(["--model", "tiny", "--warmup", "0"])
    assert vars(options) == {"model": "tiny", "micro_batch_size": 4, "warmup": 0}
    assert overrides_of(options) == ["model=tiny", "training.micro_batch_size=4"]


@pytest.mark.parametrize(
    ("words", "told"),
    [(["--rounds", "0"], "--rounds: 0: must be a whole number from 1"), (["--model", "tin"], "invalid choice: 'tin'")],
)
def test_a_wrong_option_is_told_before_any_work(
    words: list[str], told: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        parser_of("", model="20m", rounds=2).parse_args(words)
    assert told in capsys.readouterr().err


def test_a_candidate_has_a_row_or_the_reason_why_not(capsys: pytest.CaptureFixture[str]) -> None:
    results = {
        "ours": {"status": "measured", "seconds": [1.0, 2.0, 4.0]},
        "theirs": {"status": "measured", "seconds": [2.0, 2.0, 12.0]},
        "other": {"status": "missing", "reason": "No module named 'other'"},
    }
    columns = {"ours is": lambda row: times(row, results["ours"]), "rounds": lambda row: str(len(row["seconds"]))}
    assert table(columns, results).splitlines() == [
        "candidate  ours is  rounds",
        "ours         1.00x       3",
        "theirs       2.00x       3",
        "other      missing: No module named 'other'",
    ]
    report("toy", Namespace(rounds=3), columns, results)
    assert '{"benchmark": "toy", "rounds": 3, "results": {"ours"' in capsys.readouterr().out
    with pytest.raises(SystemExit):
        report("toy", Namespace(), columns, results | {"other": {"status": "error", "reason": "it is broken"}})
