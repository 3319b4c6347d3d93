"""The figures that `plot` draws for a study's folder."""

import pytest

from llama_c4.model.family import get_family
from tests.launch.tune.study_folder import chart_of, read_rows, write_curves


@pytest.mark.slow
def test_study_shows_its_gain_against_the_budget_and_the_curves_of_its_table(lab):
    assert lab.start("optim=adamw,sgd", "training.total_tokens=1024,2048", "--no-speedup") == 0
    write_curves()
    rows = read_rows()

    _, gain = chart_of().series
    assert gain.curve.x.tolist() == [1024, 2048]
    assert gain.curve.y == pytest.approx([-row["difference"] for row in rows if row["arm"] == "sgd"])
    assert chart_of(x="lr").plot.name == "loss-optim.lr"

    flops_per_token = get_family(lab.trained[0].model).flops_per_token
    for x, per_token in {"flops": flops_per_token, "time": 1, "tokens": 1}.items():
        chart = chart_of(x=x, labels=["sgd=Mine"])
        assert [series.curve.x[-1] for series in chart.series] == [per_token * row["tokens"] for row in rows]
        assert [series.curve.y[-1] for series in chart.series] == pytest.approx([row["loss"] for row in rows])
        assert [label for _, label in chart.legend[:2]] == ["adamw", "Mine"]


@pytest.mark.slow
def test_an_arm_keeps_its_colour_and_a_figure_of_the_search_says_so(lab):
    assert lab.start("optim=sgd,adamw", "--no-speedup") == 0
    write_curves()
    curves = chart_of(x="flops")
    search = chart_of(x="lr", hue="optim")
    colours = {label: style.colour for style, label in curves.legend}
    assert {label: style.colour for style, label in search.legend} == colours
    assert {series.label: series.style.colour for series in search.series} == colours
    assert any("one seed" in note for note in search.notes)
