import json
import re
import struct
import warnings
from collections.abc import Callable
from pathlib import Path

import matplotlib
import pytest

from llama_c4.results.report.plotting.catalog import PLOTS, select_plots
from llama_c4.results.report.plotting.chart_builder import build_chart
from llama_c4.results.report.plotting.render import render_figure, render_figure_file, render_svg, select_font_families
from llama_c4.results.report.plotting.selection import build_plot
from llama_c4.results.report.plotting.spec import LAYOUTS, NARROW_LAYOUT, WIDE_LAYOUT, Plot
from llama_c4.results.runs.run_names import shorten_names
from llama_c4.results.runs.run_summary import RunSummary, read_run, scan
from tests.fake_runs import always_nan, healthy, inf_at_60, nan_at_5_to_9, write_run
from tests.results.fake_recipes import write_recipes

BY_NAME = {plot.name: plot for plot in PLOTS}
CROSS = "M -4 4 \nL 4 -4 \nM -4 -4 \nL 4 4"
"""SVG path of the marker for a non-finite value."""


@pytest.fixture(autouse=True)
def _no_warnings() -> object:
    """Fail on warnings, which matplotlib emits if an axis cannot show its data."""
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        yield


def read(folder: Path, loss: Callable[[int], float], **changes: object) -> RunSummary:
    return read_run(write_run(folder, "run", loss=loss, **changes))  # type: ignore[arg-type]


@pytest.mark.slow
def test_runs_in_every_state_give_valid_pngs_1200_pixels_wide(outputs: Path) -> None:
    runs = scan(outputs)
    assert [plot.name for plot in select_plots(runs)] == [
        "loss",
        "loss_last_half",
        "train_loss",
        "lr",
        "grad_norm",
        "rate",
    ]
    for plot in select_plots(runs):
        data = render_figure_file(build_chart(plot, runs), "png")
        assert data[:8] == b"\x89PNG\r\n\x1a\n"
        assert data[-8:-4] == b"IEND"
        assert struct.unpack(">I", data[16:20]) == (1200,)


@pytest.mark.slow
@pytest.mark.parametrize("plot", [BY_NAME["loss"], BY_NAME["grad_norm"]], ids=lambda plot: plot.name)
@pytest.mark.parametrize("loss", [nan_at_5_to_9, always_nan, inf_at_60])
def test_values_that_are_not_finite_are_marked_on_log_axes(
    tmp_path: Path, plot: Plot, loss: Callable[[int], float]
) -> None:
    run = read(tmp_path, loss)
    assert CROSS in render_svg(build_chart(plot, [run]), WIDE_LAYOUT)
    assert ("×", "diverged") in build_chart(plot, [run]).symbols.items()


@pytest.mark.slow
@pytest.mark.parametrize("plot", PLOTS, ids=lambda plot: plot.name)
def test_healthy_run_has_no_nonfinite_marker(tmp_path: Path, plot: Plot) -> None:
    run = read(tmp_path, healthy)
    assert CROSS not in render_svg(build_chart(plot, [run]), WIDE_LAYOUT)
    assert build_chart(plot, [run]).symbols == {}


@pytest.mark.slow
def test_a_gradient_norm_of_zero_is_marked_below_the_log_axis(tmp_path: Path) -> None:
    folder = write_run(tmp_path, "run", updates=2, state="interrupted")
    record = json.loads((folder / "metrics.jsonl").read_text().splitlines()[0]) | {"grad_norm": 0.0}
    (folder / "metrics.jsonl").write_text(json.dumps(record) + "\n")
    assert build_chart(BY_NAME["grad_norm"], [read_run(folder)]).symbols == {"▼": "zero or negative"}
    assert render_svg(build_chart(BY_NAME["grad_norm"], [read_run(folder)]), WIDE_LAYOUT)


@pytest.mark.slow
@pytest.mark.parametrize("plot", PLOTS, ids=lambda plot: plot.name)
@pytest.mark.parametrize("updates", [0, 1, 2])
def test_run_with_few_or_no_updates_can_be_drawn(tmp_path: Path, plot: Plot, updates: int) -> None:
    run = read(tmp_path, healthy, updates=updates, state="training")
    assert build_chart(plot, [run]).x_label in render_svg(build_chart(plot, [run]), NARROW_LAYOUT)


@pytest.mark.slow
@pytest.mark.parametrize("plot", PLOTS, ids=lambda plot: plot.name)
def test_y_label_is_svg_text(tmp_path: Path, plot: Plot) -> None:
    drawing = render_svg(build_chart(plot, [read(tmp_path, healthy)]), WIDE_LAYOUT)
    assert f">{plot.y_label.removesuffix(')')}" in drawing and ("log scale)</text>" in drawing) == plot.log


@pytest.mark.slow
def test_the_clip_of_the_gradient_norm_is_drawn_and_named(tmp_path: Path) -> None:
    assert ">optim.grad_clip 1.0</text>" in render_svg(
        build_chart(BY_NAME["grad_norm"], [read(tmp_path, healthy)]), WIDE_LAYOUT
    )


def write_floor(folder: Path, floor: float) -> Path:
    result = json.loads((folder / "result.json").read_text()) | {"entropy_floor": floor}
    (folder / "result.json").write_text(json.dumps(result))
    return folder


@pytest.mark.slow
@pytest.mark.parametrize(("floor", "is_drawn"), [(3.0, True), (1.2, False)])
def test_the_entropy_floor_is_drawn_where_it_is_near_the_curve(tmp_path: Path, floor: float, is_drawn: bool) -> None:
    run = read_run(write_floor(write_run(tmp_path, "run"), floor))
    assert (
        f">entropy floor {floor:.4f}</text>" in render_svg(build_chart(BY_NAME["train_loss"], [run]), WIDE_LAYOUT)
    ) == is_drawn


@pytest.mark.slow
def test_the_entropy_floor_is_not_drawn_below_runs_on_other_data(tmp_path: Path) -> None:
    folders = [write_run(tmp_path, "chain", overrides=("data=markov",)), write_run(tmp_path, "text")]
    runs = [read_run(write_floor(folders[0], 3.0)), read_run(folders[1])]
    assert "entropy floor" in render_svg(build_chart(BY_NAME["loss"], runs[:1]), WIDE_LAYOUT)
    chart = build_chart(BY_NAME["loss"], runs)
    assert len(chart.panels) == 2
    assert render_svg(chart, WIDE_LAYOUT).count("entropy floor") == 1  # only in the chain's panel


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS, ids=lambda layout: layout.name)
def test_inline_svg_uses_css_colour_variables(outputs: Path, layout) -> None:  # type: ignore[no-untyped-def]
    drawing = render_svg(build_chart(BY_NAME["loss"], scan(outputs)), layout)
    assert all(f"var(--{name})" in drawing for name in ("ink", "muted", "grid", "o0"))
    assert not any(f"{kind}: #" in drawing for kind in ("fill", "stroke"))


@pytest.mark.slow
def test_the_same_runs_give_the_same_drawing(tmp_path: Path) -> None:
    run = read(tmp_path, nan_at_5_to_9)
    assert render_svg(build_chart(BY_NAME["loss"], [run]), WIDE_LAYOUT) == render_svg(
        build_chart(BY_NAME["loss"], [run]), WIDE_LAYOUT
    )


@pytest.mark.slow
def test_svg_ids_are_unique_across_figures(tmp_path: Path) -> None:
    run = read(tmp_path, healthy)
    pieces = [render_svg(build_chart(plot, [run]), layout).split('id="')[1:] for plot in PLOTS for layout in LAYOUTS]
    identifiers = [{piece.split('"')[0] for piece in drawing} for drawing in pieces]
    assert len(set.union(*identifiers)) == sum(map(len, identifiers))


@pytest.mark.slow
def test_drawing_preserves_rc_params(tmp_path: Path) -> None:
    before = dict(matplotlib.rcParams)
    render_figure_file(build_chart(BY_NAME["loss"], [read(tmp_path, healthy)]), "png")
    assert dict(matplotlib.rcParams) == before


@pytest.mark.slow
def test_user_rc_params_do_not_affect_figures(tmp_path: Path) -> None:
    run = read(tmp_path, healthy)
    with matplotlib.rc_context({"axes.facecolor": "red", "font.size": 40, "text.usetex": True}):
        drawing = render_svg(build_chart(BY_NAME["loss"], [run]), WIDE_LAYOUT)
    assert drawing == render_svg(build_chart(BY_NAME["loss"], [run]), WIDE_LAYOUT)


@pytest.mark.slow
def test_a_name_with_dollars_or_an_underscore_is_a_plain_label(tmp_path: Path) -> None:
    runs = [read_run(write_run(tmp_path, name)) for name in (r"$\frac$ cheap", "_hidden")]
    assert all(len(render_figure_file(build_chart(plot, runs), "png")) > 10_000 for plot in select_plots(runs))


@pytest.mark.slow
def test_a_long_run_makes_a_small_drawing(tmp_path: Path) -> None:
    folder = write_run(tmp_path, "run", updates=1, state="training")
    line = json.loads((folder / "metrics.jsonl").read_text())
    records = (line | {"targets": i * 1000, "loss": healthy(i % 100)} for i in range(1, 20_001))
    (folder / "metrics.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    assert len(render_svg(build_chart(BY_NAME["train_loss"], [read_run(folder)]), WIDE_LAYOUT)) < 100_000


@pytest.mark.parametrize(
    ("names", "shown"),
    [
        (["20m-adamw-lr0.001-s42-0123abcd", "20m-adamw-lr0.003-s42-89abcdef"], ["lr0.001", "lr0.003"]),
        (["20m-s42-0123abcd", "20m-packed4-awc-s42-89abcdef"], ["20m-s42", "20m-packed4-awc-s42"]),
        (["same-0123abcd", "same-89abcdef"], ["same-0123abcd", "same-89abcdef"]),
        (["alone-lr1-0123abcd"], ["alone-lr1-0123abcd"]),
        (["x" * 200, "y"], ["x" * 37 + "…" + "x" * 37, "y"]),
    ],
)  # fmt: skip
def test_shortened_names_stay_distinct_and_fit(names: list[str], shown: list[str]) -> None:
    assert shorten_names(names) == shown


def test_legend_explains_the_loss_markers(tmp_path: Path) -> None:
    marker_labels = [
        layer.marker_label for layer in build_chart(BY_NAME["loss"], [read(tmp_path, healthy)]).marked_layers
    ]
    assert marker_labels == ["validation subset", "full validation split"]
    assert build_chart(BY_NAME["lr"], [read_run(tmp_path / "run")]).marked_layers == []


# --- files for papers -------------------------------------------------------------------------------------------------


@pytest.fixture
def sweep(tmp_path: Path) -> list[RunSummary]:
    """Two learning rates with two seeds each."""
    pairs = [(lr, seed) for lr in (0.001, 0.004) for seed in (42, 43)]
    return [
        read_run(write_run(tmp_path, f"{lr}-{seed}", lr=lr, seed=seed, loss=lambda u, s=seed: healthy(u) + s / 100))
        for lr, seed in pairs
    ]


@pytest.mark.slow
def test_svg_file_is_one_column_wide_with_legend_text(sweep: list[RunSummary]) -> None:
    text = render_figure_file(build_chart(BY_NAME["loss"], sweep), "svg").decode()
    assert 'width="252pt"' in text
    assert re.findall(r">(lr=[^<]*)</text>", text) == ["lr=0.001", "lr=0.004"]
    assert ">mean of 2 seeds, 95% CI</text>" in text


@pytest.mark.slow
def test_a_pdf_file_embeds_its_fonts_as_truetype(sweep: list[RunSummary]) -> None:
    data = render_figure_file(build_chart(BY_NAME["loss"], sweep), "pdf")
    assert data.startswith(b"%PDF") and b"/FontFile2" in data and b"/Type3" not in data
    assert float(re.search(rb"/MediaBox \[ 0 0 ([\d.]+)", data)[1]) == 252  # type: ignore[index]
    assert data == render_figure_file(build_chart(BY_NAME["loss"], sweep), "pdf")


@pytest.mark.slow
def test_missing_glyphs_use_a_fallback_font_or_an_escape(tmp_path: Path) -> None:
    """matplotlib bundles a font with mathematical letters; no font has private-use characters."""
    runs = [read_run(write_run(tmp_path, name)) for name in ("𝓐𝓑", "\U000f0000")]
    assert select_font_families(["𝓐𝓑"])[1] == set() and len(select_font_families(["𝓐𝓑"])[0]) > 1
    assert select_font_families(["a\U000f0000"]) == (["DejaVu Sans"], {"\U000f0000"})
    for file_format in ("png", "svg", "pdf"):
        assert render_figure_file(build_chart(BY_NAME["lr"], runs), file_format)


@pytest.mark.parametrize(
    ("values", "is_near_one"), [([0.9, 0.99, 0.9999], True), ([0, 0.9, 0.99], True), ([0.7, 0.8, 0.9], False)]
)
def test_values_that_crowd_below_one_each_get_a_tick(tmp_path: Path, values: list[float], is_near_one: bool) -> None:
    write_recipes(tmp_path, {(("optim.beta2", value),): {1: 3 + value} for value in values})
    runs = scan(tmp_path)
    chart = build_chart(build_plot(runs, x="optim.beta2"), runs)
    assert ("1 − x" in chart.x_label) == is_near_one
    assert render_figure(chart).axes[0].get_xticks().tolist() == values
