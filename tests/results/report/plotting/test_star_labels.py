"""The label of a confirmed value stays above the x axis."""

import numpy as np
import pytest

from llama_c4.results.report.plotting.chart import Chart, Series
from llama_c4.results.report.plotting.curves import Curve
from llama_c4.results.report.plotting.palette import get_ordered_style
from llama_c4.results.report.plotting.render import render_figure
from llama_c4.results.report.plotting.spec import Layer, Plot
from tests.tiers import slow_after_first_case

LAYER = Layer("", "", marker_size=8, width=1.8, alpha=1.0, is_joined=True)


@slow_after_first_case
@pytest.mark.parametrize("num_panels", [1, 4])
def test_label_of_the_lowest_star_is_inside_its_panel(num_panels):
    style = get_ordered_style(0, 2)
    curve = Curve(np.array([0.001, 0.002, 0.004]), np.array([3.5, 3.0, 3.4]))
    series = [Series("20m", style, LAYER, curve, panel=f"arm {i}", confirmed=(0.002, 2.99)) for i in range(num_panels)]
    plot = Plot("loss", "Final loss", "loss", "", (), x="optim.lr")
    ticks = {float(x): str(x) for x in curve.x}
    figure = render_figure(Chart(plot, series, [(style, "20m")], "lr", is_x_log=True, x_ticks=ticks))
    figure.canvas.draw()
    assert len(figure.axes) == num_panels
    for axes in figure.axes:
        (label,) = axes.texts
        assert label.get_window_extent().y0 > axes.get_window_extent().y0
