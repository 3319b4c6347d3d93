"""Write a self-contained HTML report of one or more runs. It loads no external resources, so it works offline."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from importlib import resources
from pathlib import Path

from llama_c4.config.errors import CheckpointError, ConfigError, TrainingError
from llama_c4.runtime.atomic_io import atomic_write_files, describe_write_error
from llama_c4.studies.question import read_question
from llama_c4.studies.report.markup import EMPTY_MARKUP, Markup, element, join_markup, render_figure
from llama_c4.studies.report.plotting.catalog import select_plots
from llama_c4.studies.report.plotting.curves import Line, build_lines, select_plotted_runs
from llama_c4.studies.report.plotting.palette import DARK_COLORS, LIGHT_COLORS
from llama_c4.studies.report.plotting.spec import LAYOUTS, Layout, Plot
from llama_c4.studies.report.run_details import (
    render_metric_cards,
    render_run_details,
    render_runs_table,
    render_state_badge,
)
from llama_c4.studies.report.sections import (
    render_predictions,
    render_samples,
    render_seed_table,
    render_task_table,
    score_records,
)
from llama_c4.studies.report.study_summary import build_studies, render_study_section
from llama_c4.studies.results.dynamics_records import load_dynamics
from llama_c4.studies.results.final_losses import group_by_corpus
from llama_c4.studies.results.run_summary import RunSummary, read_folders
from llama_c4.studies.run_table import sort_by_rank

# Block all scripts and network requests, even if a run's name or message contains markup.
CONTENT_SECURITY_POLICY = "default-src 'none'; style-src 'unsafe-inline'; img-src data:"

IMAGE_SUFFIXES = {".pdf", ".svg", ".png", ".eps", ".jpg", ".jpeg"}
MAX_ALERTS = 10

Drawings = Mapping[tuple[Plot, Layout], Markup]
"""(plot, layout) → inline SVG."""


def write_report(
    run_dirs: Sequence[Path], out: Path, *, formats: Collection[str] = (), pool_code: bool = False
) -> None:
    """Write an HTML report and its figure files; see `write_page`.

    Args:
        run_dirs: Run folders, or folders that contain run folders.
        out: The HTML file. Its parent folder is created if needed.
        formats: Figure formats to write in addition to PNG: `svg` and `pdf`.
        pool_code: Treat runs that differ only in their user code as one recipe.

    Raises:
        TrainingError: The files cannot be written.
    """
    _check_out(out)
    if not run_dirs:
        raise CheckpointError("a report needs at least one run folder, such as outputs/demo")
    runs = sort_by_rank(read_folders(run_dirs, pool_code=pool_code))
    question = read_question(run_dirs[0]) if len(run_dirs) == 1 else None
    records = score_records(run_dirs[0], runs) if len(run_dirs) == 1 else []
    front = join_markup(render_study_section(build_studies(runs), question), render_predictions(records))
    write_page(runs, out, front=front, formats=formats)


def write_page(
    runs: Sequence[RunSummary],
    out: Path,
    *,
    title: str = "",
    front: Markup = EMPTY_MARKUP,
    is_ranked: bool = False,
    formats: Collection[str] = (),
    figures: Mapping[str, bytes] | None = None,
) -> None:
    """Write the report to `out` and the figures to the sibling folder `<out.stem>_figures`.

    All figures are rendered first and the files are replaced together, so a failure leaves an earlier report intact.
    The runs may still be training.

    Args:
        runs: One or more runs, best first.
        out: The HTML file.
        title: Page title; defaults to the run's name or the number of runs.
        front: HTML to insert at the top of the page, below the title.
        is_ranked: Whether `front` already contains a ranking of the recipes.
        formats: Figure formats to write in addition to PNG: `svg` and `pdf`.
        figures: File name → content of further figures to save.

    Raises:
        TrainingError: The files cannot be written.
    """
    # Importing matplotlib takes a second.
    from llama_c4.studies.report.plotting.render import render_figure_file, render_svg

    _check_out(out)
    runs_with_dynamics = {run.path: load_dynamics(run) for run in select_plotted_runs(runs)}
    runs = [runs_with_dynamics.get(run.path, run) for run in runs]
    plotted_runs = list(runs_with_dynamics.values())
    plots = select_plots(plotted_runs)
    folder = out.with_name(f"{out.stem}_figures")
    contents = {
        folder / f"{plot.name}.{file_format}": render_figure_file(plot, plotted_runs, file_format)
        for plot in plots
        for file_format in dict.fromkeys(("png", *formats))
    }
    contents |= {folder / name: content for name, content in (figures or {}).items()}
    drawings = {(plot, layout): render_svg(plot, plotted_runs, layout) for plot in plots for layout in LAYOUTS}
    contents[out] = render_page(runs, drawings, title=title, front=front, is_ranked=is_ranked).encode()
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        atomic_write_files(contents)
    except OSError as error:
        needed_bytes = sum(map(len, contents.values()))
        raise TrainingError(
            f"{describe_write_error(out, error, needed_bytes=needed_bytes)}. No report was written. "
            "Free some space, or choose another --out."
        ) from error


def _check_out(out: Path) -> None:
    if out.is_dir():
        raise ConfigError(f"--out {out} is a folder; expected an HTML file, such as {out / 'report.html'}")
    if out.suffix.lower() in IMAGE_SUFFIXES:
        raise ConfigError(
            f"--out {out}: expected an HTML file, such as {out.with_suffix('.html')}. Add --format pdf for PDF figures."
        )


def render_page(
    runs: Sequence[RunSummary],
    drawings: Drawings,
    *,
    title: str = "",
    front: Markup = EMPTY_MARKUP,
    is_ranked: bool = False,
) -> Markup:
    """Render the HTML document from the runs (best first) and the SVG of each plot and layout."""
    title = title or (runs[0].name if len(runs) == 1 else f"{len(runs)} runs")
    plotted_runs = select_plotted_runs(runs)
    lines = build_lines(plotted_runs)
    figures = _render_figures(plotted_runs, lines, drawings, len(runs))
    parts = (
        _render_alerts(runs),
        _render_overview(runs, lines, is_ranked=is_ranked),
        render_task_table(runs),
        figures,
        render_samples(runs),
        render_run_details(runs),
    )
    subtitle = f"Generated {datetime.now(UTC):%Y-%m-%d %H:%M} UTC. A target is a token that counts in the loss."
    badge = [" ", render_state_badge(runs[0])] if len(runs) == 1 else []
    body = element("main", element("header", element("h1", title, badge), element("p.muted", subtitle)), front, *parts)
    head = element(
        "head",
        element("meta", attributes={"charset": "utf-8"}),
        element("meta", attributes={"http-equiv": "Content-Security-Policy", "content": CONTENT_SECURITY_POLICY}),
        element("meta", attributes={"name": "viewport", "content": "width=device-width, initial-scale=1"}),
        element("link", attributes={"rel": "icon", "href": "data:,"}),
        element("title", title),
        element("style", _render_css()),
    )
    document = element("html", head, element("body", body), attributes={"lang": "en"})
    return join_markup(Markup("<!doctype html>\n"), document)


def _render_css() -> Markup:
    light, dark = (
        " ".join(f"--{name}: {value};" for name, value in colours.items()) for colours in (LIGHT_COLORS, DARK_COLORS)
    )
    sheet = (resources.files("llama_c4.studies.report") / "report.css").read_text(encoding="utf-8")
    return Markup(f":root {{ {light} }}\n@media (prefers-color-scheme: dark) {{ :root {{ {dark} }} }}\n{sheet}")


def _render_alerts(runs: Sequence[RunSummary]) -> Markup:
    alerts = [_describe_failure(run) for run in runs if run.is_diverged or run.state == "failed"]
    alerts += [
        f"{run.name}: diverged workers: {', '.join(map(str, run.diverged_workers))}; "
        "the other workers continued training"
        for run in runs
        if run.diverged_workers
    ]
    alerts += [f"Corrupt: {error}" for run in runs for error in run.errors]
    if len(alerts) > MAX_ALERTS:
        alerts[MAX_ALERTS - 1 :] = [f"{len(alerts) - MAX_ALERTS + 1:,} more; see the state column of the run table"]
    return element("div.alert", element("ul", [element("li", text) for text in alerts])) if alerts else EMPTY_MARKUP


def _describe_failure(run: RunSummary) -> str:
    outcome = "diverged, ranked last" if run.is_diverged else "failed"
    reason = run.status.get("message") or "a loss or gradient norm is not finite"
    return f"{run.name} {outcome}: {reason}"


def _render_overview(runs: Sequence[RunSummary], lines: Sequence[Line], *, is_ranked: bool) -> Markup:
    """Render, for each corpus, the key metrics of the best run and a table of all runs if there are several."""
    if len(runs) == 1:
        return render_metric_cards(runs[0])
    style_indices = {run.path: style_index for style_index, line in enumerate(lines) for run in line.runs}
    corpora = group_by_corpus(runs)
    parts = []
    for name, corpus_runs in corpora.items():  # losses on different corpora or vocabularies are not comparable
        ranking = EMPTY_MARKUP if is_ranked else render_seed_table(corpus_runs)
        best, suffix = corpus_runs[0], f" on {name}" if len(corpora) > 1 else ""
        if not best.is_diverged:
            parts += [element("h2", f"Best of {len(corpus_runs):,}{suffix}: ", best.name), render_metric_cards(best)]
        parts += [ranking, element("h2", f"Runs{suffix}"), render_runs_table(corpus_runs, style_indices)]
    return join_markup(parts)


def _render_figures(runs: Sequence[RunSummary], lines: Sequence[Line], drawings: Drawings, num_runs: int) -> Markup:
    figures = [
        _render_figure(plot, lines, drawings)
        for plot in select_plots(runs)
        if any(plot.extract_curves(run) for run in runs)
    ]
    content = element("div.plots", figures) if figures else element("p.muted", "No metrics have been logged yet.")
    selection_note = (
        f"Showing the {len(lines)} best recipes ({len(runs)} of {num_runs:,} runs). To plot others: "
        "llama-c4 report RUN RUN --out FILE.html"
    )
    note = element("p.muted", selection_note) if len(runs) < num_runs else EMPTY_MARKUP
    return join_markup(element("h2", "Figures"), note, content)


def _render_figure(plot: Plot, lines: Sequence[Line], drawings: Drawings) -> Markup:
    symbols = {"x": "× and shading", "v": "▼"}
    notes = "".join(f" {symbols[marker]}: {meaning}." for marker, meaning in plot.list_undrawable_marks(lines))
    if band_description := plot.describe_bands(lines):
        notes += f" Curves are means across seeds; bands and bars: {band_description}."
    legend, caption = plot.list_legend_entries(lines), plot.caption + notes
    return render_figure(plot.title, lambda layout: drawings[plot, layout], legend, caption, anchor=plot.name)
