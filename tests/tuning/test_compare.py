"""`compare` of a study's runs has the study's baseline, and so the sign of its report."""

import csv

import pytest

from llama_c4.commands.main import main


def list_rivals(capsys, *arguments):
    capsys.readouterr()
    assert main(["compare", "study/confirm", "--format", "csv", *arguments]) == 0
    rows = csv.DictReader(capsys.readouterr().out.splitlines())
    return {row["recipe"] for row in rows if row["difference"]}


@pytest.mark.parametrize("sizes", [[], ["model.hidden_size=16,32"]], ids=["one size", "two sizes"])
def test_default_reference_is_the_studys_baseline(lab, capsys, sizes):
    assert lab.start(*sizes, "--arm", "zebra=lr_schedule=constant", "--arm", "ant=", "--no-speedup") == 0
    assert list_rivals(capsys) == list_rivals(capsys, "--baseline", "zebra") != list_rivals(capsys, "--baseline", "ant")
