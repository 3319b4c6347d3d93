"""The figures plot the measured data."""

from functools import partial
from io import BytesIO

import pytest
from matplotlib.figure import Figure
from matplotlib.image import imread

from llama_c4.results.report.plotting.render import render_custom_png
from llama_c4.tools.physics.figures import draw_batches, draw_sharpness
from llama_c4.tools.physics.small_networks import SharpnessPoint


def test_plot_has_a_line_per_run_and_the_threshold() -> None:
    axes = Figure().add_subplot()
    draw_sharpness(
        axes, {"a": [SharpnessPoint(1, 2.0, 0.5), SharpnessPoint(2, 1.0, 1.0)], "b": [SharpnessPoint(1, 2.0, 0.7)]}
    )
    assert [list(line.get_ydata()) for line in axes.lines] == [[0.5, 1.0], [0.7], [1, 1]]


def test_prediction_matches_updates_that_follow_the_noise_scale() -> None:
    axes = Figure().add_subplot()
    draw_batches(axes, {10: 3 * (1 + 100 / 10), 100: 3 * (1 + 100 / 100)}, 100.0)
    predicted, measured, _ = (line.get_ydata() for line in axes.lines)
    assert list(predicted) == list(measured) == [33.0, 6.0]


@pytest.mark.slow
def test_a_figure_is_a_png() -> None:
    image = imread(
        BytesIO(render_custom_png("title", partial(draw_sharpness, runs={"a": [SharpnessPoint(1, 2.0, 0.5)]})))
    )
    assert image.shape[:2] == (700, 1200)
