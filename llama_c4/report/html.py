"""One HTML file about one or more runs: it asks for nothing from anywhere, so it can be mailed, archived and opened."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from importlib import resources
from pathlib import Path

from llama_c4.config.errors import CheckpointError, ConfigError, TrainingError
from llama_c4.metrics import formatting
from llama_c4.report.markup import NOTHING, Markup, element, together
from llama_c4.report.plotting.catalog import wanted_plots
from llama_c4.report.plotting.grouping import Line, lines_of, shown_runs
from llama_c4.report.plotting.palette import DARK, LIGHT
from llama_c4.report.plotting.spec import LAYOUTS, Layout, Plot
from llama_c4.report.run_details import cards, look_key, run_details, runs_table, state_badge
from llama_c4.report.samples import samples_of_best
from llama_c4.report.seed_table import MAX_ROWS, seeds_together
from llama_c4.report.study_summary import section, studies
from llama_c4.results.corpus import by_corpus
from llama_c4.results.dynamics_records import with_dynamics
from llama_c4.results.run_summary import RunSummary, read_run, scan
from llama_c4.runtime.atomic_io import replace_files, write_failure
from llama_c4.studies.question import read_question
from llama_c4.studies.run_table import ranked

# Nothing may be loaded, run or sent, whatever a run's name or message says.
POLICY = "default-src 'none'; style-src 'unsafe-inline'; img-src data:"

PICTURES = {".pdf", ".svg", ".png", ".eps", ".jpg", ".jpeg"}
MAX_ALERTS = 10

Drawings = Mapping[tuple[Plot, Layout], Markup]


def write_report(run_dirs: Sequence[Path], out: Path, *, formats: Collection[str] = ()) -> None:
    """Write a page about runs, and its figures beside it; see `write_page`.

    Args:
        run_dirs: Run folders, or folders that hold run folders.
        out: The HTML file; its folder is made if missing.
        formats: Of the figures, besides PNG for slides: `svg` and `pdf`, for papers.
    Raises:
        TrainingError: They cannot be written.
    """
    _check_out(out)
    runs = ranked(_read_runs(run_dirs))
    question = read_question(run_dirs[0]) if len(run_dirs) == 1 else None
    write_page(runs, out, front=section(studies(runs), question), formats=formats)


def write_page(
    runs: Sequence[RunSummary],
    out: Path,
    *,
    title: str = "",
    front: Markup = NOTHING,
    is_ranked: bool = False,
    formats: Collection[str] = (),
) -> None:
    """Write a page about runs, and its figures.

    The page is OUT; the figures lie in the folder OUT's name without ending + `_figures`. All is drawn before anything
    is written, and all is written or nothing: an earlier report stays as it was. Runs may still be going on.

    Args:
        runs: One or more, in the order of their rank.
        title: Of the page; empty takes one that says which runs it is about.
        front: What stands before the runs.
        is_ranked: Whether that has the recipes in their order.
    Raises:
        TrainingError: They cannot be written.
    """
    from llama_c4.report.plotting.render import (  # matplotlib takes a second, which only a report should pay
        figure_file,
        svg,
    )

    _check_out(out)
    measured = {run.path: with_dynamics(run) for run in shown_runs(runs)}
    runs = [measured.get(run.path, run) for run in runs]
    shown = list(measured.values())
    plots = wanted_plots(shown)
    folder = out.with_name(f"{out.stem}_figures")
    contents = {
        folder / f"{plot.name}.{form}": figure_file(plot, shown, form)
        for plot in plots
        for form in dict.fromkeys(("png", *formats))
    }
    drawings = {(plot, layout): svg(plot, shown, layout) for plot in plots for layout in LAYOUTS}
    contents[out] = page(runs, drawings, title=title, front=front, is_ranked=is_ranked).encode()
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        replace_files(contents)
    except OSError as error:
        needed = sum(map(len, contents.values()))
        raise TrainingError(
            f"{write_failure(out, error, needed_bytes=needed)}; nothing of it was written: free some space, or choose "
            "another --out"
        ) from error


def _check_out(out: Path) -> None:
    if out.is_dir():
        raise ConfigError(f"{out} is a folder; name the HTML file to write, such as {out / 'report.html'}")
    if out.suffix.lower() in PICTURES:
        raise ConfigError(
            f"{out}: --out names a page, such as {out.with_suffix('.html')}; add --format pdf for figures beside it"
        )


def _read_runs(run_dirs: Sequence[Path]) -> list[RunSummary]:
    """The runs of all folders, each once."""
    runs: dict[Path, RunSummary] = {}
    for place in run_dirs:
        found = [read_run(place)] if (place / "config.yaml").is_file() else scan(place)
        if not found:
            raise CheckpointError(f"{place} holds no run folder (one with a config.yaml); name one that a run has made")
        runs |= {run.path: run for run in found}
    if not runs:
        raise CheckpointError("a report needs at least one run folder; name it, such as outputs/demo")
    return list(runs.values())


def page(
    runs: Sequence[RunSummary],
    drawings: Drawings,
    *,
    title: str = "",
    front: Markup = NOTHING,
    is_ranked: bool = False,
) -> Markup:
    """The whole document about runs that are in the order of their rank, with the drawing of each plot and layout."""
    title = title or (runs[0].name if len(runs) == 1 else f"{len(runs)} runs")
    shown = shown_runs(runs)
    lines = lines_of(shown)
    figures = _figures(shown, lines, drawings, len(runs))
    parts = (
        _alerts(runs),
        _overview(runs, lines, is_ranked=is_ranked),
        figures,
        samples_of_best(runs),
        run_details(runs),
    )
    body = element("main", _head(title, runs), front, *parts)
    head = element(
        "head",
        element("meta", attributes={"charset": "utf-8"}),
        element("meta", attributes={"http-equiv": "Content-Security-Policy", "content": POLICY}),
        element("meta", attributes={"name": "viewport", "content": "width=device-width, initial-scale=1"}),
        element("link", attributes={"rel": "icon", "href": "data:,"}),
        element("title", formatting.printable(title)),
        element("style", _style()),
    )
    document = element("html", head, element("body", body), attributes={"lang": "en"})
    return together(Markup("<!doctype html>\n"), document)


def _style() -> Markup:
    light, dark = (" ".join(f"--{name}: {value};" for name, value in colours.items()) for colours in (LIGHT, DARK))
    sheet = (resources.files("llama_c4.report") / "report.css").read_text(encoding="utf-8")
    return Markup(f":root {{ {light} }}\n@media (prefers-color-scheme: dark) {{ :root {{ {dark} }} }}\n{sheet}")


def _head(title: str, runs: Sequence[RunSummary]) -> Markup:
    drawn = f"Drawn {datetime.now(UTC):%Y-%m-%d %H:%M} UTC. A target is a position whose label counts in the loss."
    badge = [" ", state_badge(runs[0])] if len(runs) == 1 else []
    return element("header", element("h1", formatting.printable(title), badge), element("p.muted", drawn))


def _alerts(runs: Sequence[RunSummary]) -> Markup:
    said = [_mishap(run) for run in runs if run.is_diverged or run.state == "failed"]
    said += [_lost_workers(run) for run in runs if run.diverged_workers]
    said += [f"Damaged: {formatting.printable(fault)}" for run in runs for fault in run.faults]
    if len(said) > MAX_ALERTS:
        said[MAX_ALERTS - 1 :] = [f"{len(said) - MAX_ALERTS + 1:,} more; the table of runs has the state of each"]
    return element("div.alert", element("ul", [element("li", text) for text in said])) if said else NOTHING


def _mishap(run: RunSummary) -> str:
    what = "diverged, ranked last" if run.is_diverged else "failed"
    reason = run.status.get("message") or "a loss or gradient norm is not a finite number"
    return f"{formatting.printable(run.name)} {what}: {formatting.printable(str(reason))}"


def _lost_workers(run: RunSummary) -> str:
    listed = ", ".join(map(str, run.diverged_workers))
    return f"{formatting.printable(run.name)}: of its independent workers these diverged, the others went on: {listed}"


def _overview(runs: Sequence[RunSummary], lines: Sequence[Line], *, is_ranked: bool) -> Markup:
    """Of each corpus the best run in numbers, and all runs as a table when there are several."""
    if len(runs) == 1:
        return cards(runs[0])
    looks = {run.path: look for look, line in enumerate(lines) for run in line.runs}
    corpora = by_corpus(runs)
    return together(
        _of_corpus(own, looks, name if len(corpora) > 1 else "", NOTHING if is_ranked else seeds_together(own))
        for name, own in corpora.items()
    )


def _of_corpus(runs: Sequence[RunSummary], looks: Mapping[Path, int], corpus: str, ranking: Markup) -> Markup:
    """Losses on other corpora or with other vocabularies are no comparison, so each has tables of its own."""
    best, on = runs[0], f" on {formatting.printable(corpus)}" if corpus else ""
    heading = element("h2", f"Best of {len(runs):,}{on}: ", formatting.printable(best.name))
    numbers = NOTHING if best.is_diverged else together(heading, cards(best))
    table = runs_table(runs, looks)
    if len(runs) > MAX_ROWS:
        table = element("details", element("summary", f"All {len(runs):,} runs"), table)
    return together(numbers, ranking, element("h2", f"Runs{on}"), table)


def _figures(runs: Sequence[RunSummary], lines: Sequence[Line], drawings: Drawings, num_runs: int) -> Markup:
    drawn = [_figure(plot, lines, drawings) for plot in wanted_plots(runs) if any(plot.curves(run) for run in runs)]
    content = element("div.plots", drawn) if drawn else element("p.muted", "Nothing was measured yet.")
    left_out = (
        f"The {len(lines)} best recipes, {len(runs)} of {num_runs:,} runs. To draw others, name their folders: "
        "llama-c4 report RUN RUN --out FILE.html"
    )
    note = element("p.muted", left_out) if len(runs) < num_runs else NOTHING
    return together(element("h2", "Figures"), note, content)


def _figure(plot: Plot, lines: Sequence[Line], drawings: Drawings) -> Markup:
    drawn = [element(f"div.{layout.name}", drawings[plot, layout]) for layout in LAYOUTS]
    names = [
        element("li", look_key(look), element("span", formatting.printable(name))) for look, name in plot.keys(lines)
    ]
    signs = {"x": "× and shading", "v": "▼"}
    marks = "".join(f" {signs[marker]}: {meaning}." for marker, meaning in plot.marks(lines))
    if spread := plot.spread(lines):
        marks += f" Of runs that differ in their seed alone the mean; bands and bars: {spread}."
    legend = element("ul.legend", names) if names else NOTHING
    caption = element("figcaption", plot.caption + marks)
    return element("figure", element("h3", plot.title), drawn, legend, caption, attributes={"id": plot.name})
