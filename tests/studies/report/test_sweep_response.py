"""The response chart and the heat map: positions of the measurements, and marks for missing losses."""

from __future__ import annotations

import re
import xml.etree.ElementTree as ElementTree
from itertools import pairwise
from typing import Any

import pytest

from llama_c4.studies.report.sweep_response import SweepPoint, find_swept_keys, render_heat_map, render_response_chart


def grid(losses: dict[tuple[float, float], float | None]) -> list[SweepPoint]:
    return [
        SweepPoint(
            recipe={"optim.lr": lr, "optim.weight_decay": decay}, loss=loss, reason="" if loss else "diverged <at 7>"
        )
        for (lr, decay), loss in losses.items()
    ]


SIX = grid(
    {
        (0.001, 0.0): 3.5,
        (0.001, 0.1): 3.4,
        (0.01, 0.0): 3.3,
        (0.01, 0.1): None,
        (0.1, 0.0): 3.9,
        (0.1, 0.1): 4.5,
    }
)


def parse_figure(figure: str) -> ElementTree.Element:
    return ElementTree.fromstring(f'<page xmlns:xlink="link">{figure}</page>')


def charts(figure: str) -> list[ElementTree.Element]:
    return [svg for svg in parse_figure(figure).iter("svg") if svg.get("class") != "key"]


def find_paths(chart: ElementTree.Element) -> dict[str, list[str]]:
    """Colour → the lines that are drawn in it."""
    paths: dict[str, list[str]] = {"s0": [], "s1": []}
    for path in chart.iter("path"):
        colour = re.search(r"fill: none; stroke: var\(--(s\d)\)", path.get("style") or "")
        if colour:
            paths[colour[1]].append(path.get("d") or "")
    return paths


def test_a_chart_has_a_line_a_marker_and_a_value_for_every_measurement() -> None:
    for chart in charts(render_response_chart(SIX, "optim.lr", title="T")):
        titles = [title.text for title in chart.iter("title")]
        expected = [
            "0.001: 3.500000",
            "0.01: 3.300000",
            "0.1: 3.900000",
            "0.001: 3.400000",
            "0.1: 4.500000",
            "diverged <at 7>",
        ]
        assert sorted(titles) == sorted(expected)
        lines = find_paths(chart)
        assert [lines[colour][0].count("M") for colour in ("s0", "s1")] == [1, 2]  # broken where a run has no loss


def test_points_are_placed_by_loss_and_log_rate() -> None:
    chart = charts(render_response_chart(SIX, "optim.lr", title="T"))[0]
    line = find_paths(chart)["s0"][0]
    x, y = zip(*((float(a), float(b)) for a, b in re.findall(r"[ML] ([\d.]+) ([\d.]+)", line)), strict=True)
    assert list(x) == sorted(x) and y[1] > y[0] > y[2]
    assert x[1] - x[0] == pytest.approx(x[2] - x[1], abs=0.2)  # a log axis


def test_everything_stays_inside_of_the_chart() -> None:
    for chart in charts(render_response_chart(SIX, "optim.lr", title="T")):
        _, _, width, height = map(float, (chart.get("viewBox") or "").split())
        for text in chart.iter("text"):
            assert 0 <= float(text.get("x") or "nan") <= width and 0 <= float(text.get("y") or "nan") <= height


def test_labels_of_close_values_do_not_touch() -> None:
    points = [SweepPoint(recipe={"optim.lr": lr}, loss=3.0) for lr in (0.0008, 0.0052, 0.0053, 0.0054, 0.0056, 0.03)]
    for chart in charts(render_response_chart(points, "optim.lr", title="T")):
        labels = [text for text in chart.iter("text") if re.fullmatch(r"0\.0\d+", text.text or "")]
        ends = [(float(t.get("x") or 0), 0.3 * 13 * len(t.text or "")) for t in labels]
        assert [t.text for t in labels][::2] == ["0.0008", "0.03"]
        assert all(x + half < y - other for (x, half), (y, other) in pairwise(ends))


def test_a_heat_map_is_in_the_order_of_the_values_whatever_the_ranking() -> None:
    assert render_heat_map(SIX[::-1], title="T") == render_heat_map(SIX, title="T")


def test_confidence_interval_is_shown_as_a_bar() -> None:
    points = [SweepPoint(recipe={"optim.lr": lr}, loss=3.0, half_width=0.1) for lr in (0.1, 0.2)]
    figure = render_response_chart(points, "optim.lr", title="T")
    assert "bars: 95% CI" in figure
    bars = find_paths(charts(figure)[0])["s0"][1:]
    assert len(bars) == 2 and len(set(re.findall(r"[ML] ([\d.]+)", bars[0]))) == 1


def test_fitted_optimum_is_shown_with_its_interval() -> None:
    grid = [0.002 * 2 ** (step / 2) for step in range(5)]

    def chart(*losses: float) -> str:
        seeds = [{seed: loss + 0.002 * (seed == index % 3) for seed in range(3)} for index, loss in enumerate(losses)]
        points = [
            SweepPoint(recipe={"optim.lr": lr}, loss=x, losses=y) for lr, x, y in zip(grid, losses, seeds, strict=True)
        ]
        return render_response_chart(points, "optim.lr", title="T")

    with_minimum = chart(3.05, 3.012, 3.0, 3.012, 3.05)
    assert "fitted optimum" in with_minimum
    assert len(re.findall(r"<title>optimum 0\.004, 95% CI \[0\.003\d+, 0\.004\d+\]</title>", with_minimum)) == len(
        charts(with_minimum)
    )
    assert "optimum" not in chart(3.05, 3.04, 3.03, 3.02, 3.01)


@pytest.mark.parametrize(
    "points",
    [
        [],
        grid({(0.1, 0.0): 3.0}),
        grid({(0.1, 0.0): None, (0.2, 0.0): None}),
        [SweepPoint(recipe={"topology": name}, loss=3.0) for name in ("sync", "packed4_awc")],
        [SweepPoint(recipe={"optim.lr": [0.1, 0.2]}, loss=3.0), SweepPoint(recipe={"optim.lr": [0.1, 0.3]}, loss=3.0)],
    ],
)
def test_no_chart_without_two_numeric_values_and_a_loss(points: list[SweepPoint]) -> None:
    assert render_response_chart(points, "optim.lr", title="T") == ""


def test_heat_map_shows_losses_the_best_cell_and_missing_cells() -> None:
    rows = list(parse_figure(render_heat_map(SIX, title="T")).iter("tr"))
    texts = [["".join(cell.itertext()) for cell in row] for row in rows]
    assert texts == [
        ["optim.lr ↓  optim.weight_decay →", "0.0", "0.1"],
        ["0.001", "3.5000", "3.4000"],
        ["0.01", "3.3000", "–"],
        ["0.1", "3.9000", "4.5000"],
    ]
    cells = [cell for row in rows for cell in row.iter("td")]
    assert ["best" in (c.get("class") or "") for c in cells] == [False, False, True, False, False, False]
    assert "60%" in (cells[2].get("style") or "") and "0%" in (cells[5].get("style") or "")
    assert cells[3].get("title") == "diverged <at 7>"


def test_heat_map_minimizes_over_a_third_setting() -> None:
    def point(beta2: float, loss: float | None, **recipe: Any) -> SweepPoint:
        return SweepPoint(recipe={**recipe, "optim.beta2": beta2}, loss=loss)

    points = [point(b, 3.0 + b + lr + d, lr=lr, d=d) for lr in (0.1, 0.2) for d in (0.0, 1.0) for b in (0.9, 0.8)]
    figure = render_heat_map([*points, point(0.7, None, lr=0.1, d=0.0)], title="T")
    assert "3.9000" in figure and "4.0000" in figure and "Best over optim.beta2." in figure


def test_one_varying_setting_makes_no_heat_map() -> None:
    assert render_heat_map(grid({(0.1, 0.0): 3.0, (0.2, 0.0): 3.1}), title="T") == ""
    assert find_swept_keys(SIX) == ["optim.lr", "optim.weight_decay"] and find_swept_keys([]) == []
