"""A search's values are rounded for people, and stay exact for programs."""

from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.results.rounding import round_values
from llama_c4.results.run_table import format_table_lines, format_tsv
from llama_c4.results.runs.final_losses import Recipe
from llama_c4.results.runs.run_summary import scan
from tests.fake_runs import write_run

RATE = 0.00016334587611069497


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([RATE, -1.2345678912345e-05], "0.0001633 -1.235e-05"),
        ([0.123412345678912, 0.123442345678912, 0.523412345678912], "0.12341 0.12344 0.5234"),
        ([0.1, 0.100012345678912], "0.1 0.10001"),
        ([0.999970123456789], "0.99997"),
        ([0.015625, 0.99995, 2**-12, 123456789012], "0.015625 0.99995 0.000244140625 123456789012"),
        ([[0.9, 0.987654321987654]], "[0.9, 0.9877]"),
    ],
)
def test_values_get_the_fewest_digits_that_distinguish_them(values: list[object], expected: str) -> None:
    recipes = [Recipe("", {}, {"key": value}) for value in values]
    assert round_values(" ".join(map(str, values)), recipes) == expected


def test_commands_paths_and_other_numbers_stay_exact() -> None:
    exact = f"`llama-c4 train optim.lr={RATE}` in outputs/lr={RATE} gave 3.123456789012345"
    recipes = [Recipe("", {}, {"optim.lr": RATE})]
    assert round_values(f"{exact} at `lr={RATE}`.", recipes) == f"{exact} at `lr=0.0001633`."


@pytest.mark.parametrize(
    ("command", "is_exact"),
    [
        (f"compare --baseline lr={RATE}", False),
        ("compare --format markdown", False),
        ("compare --over lr", False),
        ("report --format latex", False),
        ("compare --json", True),
        ("compare --format csv", True),
        ("report --format csv", True),
    ],
)
def test_only_output_for_people_is_rounded(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], command: str, is_exact: bool
) -> None:
    table = tmp_path / "losses.csv"
    table.write_text(f"recipe,seed,loss\nlr={RATE},1,3.1\nlr=0.001,1,3.2\nlr=0.01,1,3.3\n")
    assert main([*command.split(), str(table)]) == 0
    output = capsys.readouterr().out
    assert "0.0001633" in output
    assert (str(RATE) in output) == is_exact


def test_runs_rounds_on_a_terminal_except_in_names(tmp_path: Path) -> None:
    write_run(tmp_path, f"lr={RATE}", lr=RATE)
    runs = scan(tmp_path)
    _, row = format_table_lines(runs, width=200)
    assert {f"lr={RATE}", "0.0001633"} <= set(row.plain.split())
    assert f"\t{RATE}\t" in format_tsv(runs)
