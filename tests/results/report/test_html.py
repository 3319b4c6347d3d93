import html
import itertools
import json
import pkgutil
import re
import shlex
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import CheckpointError, ConfigError, TrainingError
from llama_c4.config.fields import leaves
from llama_c4.results.document import Paragraph
from llama_c4.results.report.html import Opening, render_page, write_page, write_report
from llama_c4.results.report.plotting.catalog import PLOTS, TRAIN_LOSS_PLOT
from llama_c4.results.report.plotting.chart import Chart
from llama_c4.results.report.plotting.chart_builder import build_chart
from llama_c4.results.report.run_details import build_runs_table
from llama_c4.results.runs.run_summary import RunSummary, read_run, scan
from llama_c4.run.compose import compose_config
from tests.blank_figures import skip_figure_files, skip_figures
from tests.fake_runs import healthy, write_run
from tests.tiers import release_after_first_case

HOSTILE = "<script>alert(1)</script>&\"'"


class Reader(HTMLParser):
    """Tags with their attributes, and the text between them."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self._text_parts: list[str] = []
        self.open: list[str] = []
        self.feed(text)
        self.text = "".join(self._text_parts)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, dict(attrs)))
        if tag not in ("meta", "link"):
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, dict(attrs)))

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        if self.open[-1:] != ["script"]:
            self._text_parts.append(data)


def render_without_figures(*folders: Path) -> str:
    """Render the page without its figures, which are slow to draw."""
    return render_page([read_run(folder) for folder in folders], Opening(title="runs"))


@pytest.fixture(scope="module")
def page_of_all(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The report on one good, one diverged and one unfinished run."""
    folder = tmp_path_factory.mktemp("runs")
    write_run(folder, "good", starts=(0, 33, 64, 90))
    write_run(folder, "bad", lr=0.5, loss=lambda update: float("nan") if update > 50 else healthy(update))
    write_run(folder, "unfinished", updates=50, state="training")
    out = tmp_path_factory.mktemp("out") / "r.html"
    with pytest.MonkeyPatch.context() as patch:
        skip_figure_files(patch)
        write_report([folder], out)
    return out.read_text()


@pytest.mark.slow
def test_every_tag_is_closed_in_its_order(page_of_all: str) -> None:
    assert Reader(page_of_all).open == []


@pytest.mark.slow
def test_page_loads_no_external_resources(page_of_all: str) -> None:
    reader = Reader(page_of_all)
    references = [
        v for _, attributes in reader.tags for k, v in attributes.items() if k in ("src", "href", "xlink:href")
    ]
    assert all(reference is not None and reference.startswith(("#", "data:,")) for reference in references)
    assert {tag for tag, _ in reader.tags} & {"img", "iframe", "object", "embed", "base", "form"} == set()
    assert re.findall(r"url\((?!#)|@import|https?://", page_of_all.partition("<script>")[0]) == []
    policy = next(a["content"] for _, a in reader.tags if a.get("http-equiv") == "Content-Security-Policy")
    assert policy is not None
    assert policy.startswith("default-src 'none';")
    assert re.search(r"script-src( 'sha256-[\w+/=]+'){2}$", policy)


@pytest.mark.slow
def test_summary_has_the_key_metrics(page_of_all: str) -> None:
    text = Reader(page_of_all).text
    assert f"{healthy(120) + 0.06:.4f}" in text
    labels = (
        "perplexity",
        "bits per byte",
        "tokens",
        "parameters",
        "throughput",
        "peak memory",
        "time",
        "Best of 3: good",
    )
    assert [phrase for phrase in labels if phrase not in text] == []


@pytest.mark.slow
def test_diverged_and_unfinished_runs_are_flagged(page_of_all: str) -> None:
    text = Reader(page_of_all).text
    assert re.search(r"bad diverged.{,20}ranked last.{,30}gradient norm", text)
    assert "interrupted (no process)" in text


@pytest.mark.slow
def test_failure_message_is_shown(tmp_path: Path) -> None:
    folder = write_run(tmp_path, "run", updates=50, state="failed")
    status = json.loads((folder / "status.json").read_text()) | {"message": "the disk is full"}
    (folder / "status.json").write_text(json.dumps(status))
    assert "run failed: the disk is full" in Reader(render_without_figures(folder)).text


@pytest.mark.slow
def test_only_settings_that_differ_are_columns_of_the_table(page_of_all: str) -> None:
    table = page_of_all.split("<h2>Runs</h2>")[1].split("</table>")[0]
    headings = re.findall(r"<th[^>]*>([^<]*)</th>", table)
    assert [heading for heading in headings if "." in heading] == ["optim.lr"]


def test_a_setting_that_one_run_lacks_is_a_difference(tmp_path: Path) -> None:
    write_run(tmp_path, "a")
    other = write_run(tmp_path, "b")
    (other / "config.yaml").write_text((other / "config.yaml").read_text() + "packed: {num_workers: 4}\n")
    assert [key for key in build_runs_table(scan(tmp_path), {}).header if "." in key] == ["packed.num_workers"]


@pytest.mark.slow
def test_settings_environment_and_attempts_are_shown(page_of_all: str) -> None:
    text = Reader(page_of_all).text
    assert "Attempts: 4" in text
    assert all(phrase in text for phrase in ("runtime.threads: 2 → 8", "git.commit", "12e4567", "optim.weight_decay"))
    assert leaves()["optim.weight_decay"][0].doc.replace("\n", " ") in text


@pytest.mark.slow
def test_all_run_text_is_escaped(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "runs", "run")
    for name in ("status.json", "environment.json", "result.json"):
        record = json.loads((folder / name).read_text())
        (folder / name).write_text(json.dumps({**record, HOSTILE: HOSTILE, "message": HOSTILE, "run": HOSTILE}))
    (folder / "lineage.jsonl").write_text(json.dumps({HOSTILE: HOSTILE}) + "\n")
    (folder / "config.yaml").write_text(json.dumps({HOSTILE.replace("</", "<"): HOSTILE}))
    with (folder / "metrics.jsonl").open("a") as file:
        file.write(f"{HOSTILE}\n")
    hostile_name = folder.rename(folder.with_name(HOSTILE.replace("/", "")))
    write_run(tmp_path / "runs", "other")
    reader = Reader(render_without_figures(hostile_name, tmp_path / "runs" / "other"))
    assert "script" not in {tag for tag, _ in reader.tags}
    assert reader.text.count("<script>alert(1)") >= 8


def test_run_without_metrics_gets_a_page(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "config.yaml").write_text("runtime: {seed: 1}\n")
    assert "No metrics" in render_without_figures(tmp_path / "run")


@pytest.mark.slow
def test_report_writes_figures_and_replaces_an_older_report(tmp_path: Path) -> None:
    folder = write_run(tmp_path, "alone")
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "r.html").write_text("old")
    write_report([folder, folder / "..", folder], tmp_path / "out" / "r.html")
    text = (tmp_path / "out" / "r.html").read_text()
    assert "<title>alone</title>" in text
    assert len(re.findall("<figure", text)) == 6
    files = [str(f.relative_to(tmp_path / "out")) for f in sorted((tmp_path / "out").rglob("*"))]
    names = sorted(p.name for p in PLOTS if p.is_required)  # no packed-worker figures
    assert files == ["r.html", "r_figures", *(f"r_figures/{name}.png" for name in names)]


@pytest.mark.parametrize("name", ["r.html", "r.md"])
def test_page_without_runs_has_only_its_opening(name: str, tmp_path: Path) -> None:
    write_page([], tmp_path / name, Opening(title="study", answer=[Paragraph("Muon wins")]))
    text = (tmp_path / name).read_text()
    assert "Muon wins" in text
    assert "No metrics" not in text
    assert list(read_files(tmp_path)) == [name]


def write_figures(out: Path, run_dir: Path, names: list[str], formats: tuple[str, ...] = ()) -> None:
    """Write a report whose figure files contain the run's name, since drawing is slow."""
    charts = [build_chart(replace(TRAIN_LOSS_PLOT, name=name), [read_run(run_dir)]) for name in names]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.results.report.html.render_figure_file", lambda *_: run_dir.name.encode())
        patch.setattr("llama_c4.results.report.figures.render_svg", lambda *_: "")
        write_page([], out, Opening(title="study", charts=charts), formats=formats)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["r.html", "r.md"])
def test_rewriting_updates_or_removes_only_the_earlier_reports_figures(name: str, tmp_path: Path) -> None:
    figures = tmp_path / "r_figures"
    write_figures(tmp_path / name, write_run(tmp_path, "old"), ["optim.lr", "speedup", "gain"], ("pdf",))
    (figures / "copy.png").write_bytes((figures / "speedup.png").read_bytes())
    (figures / "gain.pdf").write_bytes(b"edited")
    write_figures(tmp_path / name, write_run(tmp_path, "new"), ["optim.lr"])
    expected = {"optim.lr.png": b"new", "optim.lr.pdf": b"new", "copy.png": b"old", "gain.pdf": b"edited"}
    assert read_files(figures) == expected


@pytest.mark.slow
def test_rewriting_a_page_of_version_0_9_removes_the_figures_that_it_showed(tmp_path: Path) -> None:
    out = tmp_path / "r.html"
    write_figures(out, write_run(tmp_path, "old"), ["speedup"])
    out.write_text(out.read_text().rpartition("<!--")[0])
    (tmp_path / "r_figures" / "mine.png").touch()
    write_page([], out, Opening(title="study"))
    assert list(read_files(tmp_path / "r_figures")) == ["mine.png"]


def read_files(folder: Path) -> dict[str, bytes]:
    return {str(f.relative_to(folder)): f.read_bytes() for f in folder.rglob("*") if f.is_file()}


def number_figure_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """Draw no figure, and fill each file with another number, so that a replaced file can be detected."""
    skip_figures(monkeypatch)
    numbers = itertools.count()
    monkeypatch.setattr("llama_c4.results.report.html.render_figure_file", lambda *_: str(next(numbers)).encode())


@pytest.mark.slow
@pytest.mark.parametrize(
    "renderer_name", [pytest.param("html.render_figure_file", marks=pytest.mark.release), "figures.render_svg"]
)
def test_figure_error_leaves_the_earlier_report_intact(
    renderer_name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    number_figure_files(monkeypatch)
    renderer = pkgutil.resolve_name(f"llama_c4.results.report.{renderer_name}")
    out = tmp_path / "out" / "r.html"
    write_report([write_run(tmp_path, "early")], out)
    earlier = read_files(out.parent)

    def fail_at_the_last(chart: Chart, *args: object) -> object:
        if chart.plot.name == "rate":
            raise ZeroDivisionError
        return renderer(chart, *args)

    monkeypatch.setattr(f"llama_c4.results.report.{renderer_name}", fail_at_the_last)
    for folder in (out, tmp_path / "fresh.html"):
        with pytest.raises(ZeroDivisionError):
            write_report([write_run(tmp_path / folder.stem, "later")], folder)
    assert read_files(out.parent) == earlier
    assert not list(tmp_path.glob("fresh*.html")) + list(tmp_path.glob("fresh_figures"))


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("report_exists", [False, True])
@pytest.mark.parametrize("obstacle", ["r_figures", "r_figures/rate.png"])
def test_write_error_leaves_all_files_intact(
    obstacle: str, report_exists: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    number_figure_files(monkeypatch)
    out = tmp_path / "out" / "r.html"
    out.parent.mkdir()
    if "/" in obstacle:
        (out.parent / obstacle).mkdir(parents=True)
    else:
        (out.parent / obstacle).write_text("mine")
    if report_exists:
        out.write_text("old")
    earlier = read_files(out.parent)
    with pytest.raises(TrainingError, match=r"r\.html cannot be written.*--out"):
        write_report([write_run(tmp_path, "run")], out)
    assert read_files(out.parent) == earlier


def test_folder_without_runs_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    with pytest.raises(CheckpointError, match=r"empty .*no run"):
        write_report([tmp_path / "empty"], tmp_path / "r.html")
    with pytest.raises(CheckpointError, match="at least one"):
        write_report([], tmp_path / "r.html")
    assert not (tmp_path / "r.html").exists()


def test_folder_or_image_as_output_is_rejected_before_drawing(tmp_path: Path) -> None:
    (tmp_path / "r.html").mkdir()
    with pytest.raises(ConfigError, match=r"r\.html is a folder"):
        write_report([write_run(tmp_path, "run")], tmp_path / "r.html")
    with pytest.raises(ConfigError, match=r"lr\.pdf: .*lr\.html.*--format pdf"):
        write_report([tmp_path / "run"], tmp_path / "lr.pdf")
    assert sorted(f.name for f in tmp_path.iterdir()) == ["r.html", "run"]


@pytest.mark.slow
def test_the_loss_of_a_later_evaluation_is_shown_as_such(tmp_path: Path) -> None:
    folder = write_run(tmp_path, "stopped", updates=50, state="interrupted")
    (folder / "evaluations.jsonl").write_text('{"scope": "full", "update": 50, "loss": 4.25, "perplexity": 70.1}\n')
    assert re.search(
        r"4\.2500nats.{,30}full validation.{,30}`llama-c4 evaluate`.{,20}update 50",
        Reader(render_without_figures(folder)).text,
    )
    assert (
        "4.2500 (evaluated after update 50)"
        in Reader(render_without_figures(folder, write_run(tmp_path, "other"))).text
    )


@pytest.mark.slow
def test_pdf_and_svg_figures_are_written_with_the_pngs(tmp_path: Path) -> None:
    out = tmp_path / "out" / "r.html"
    write_report([write_run(tmp_path, "run")], out, formats=["pdf", "svg"])
    names = {path.name for path in (tmp_path / "out" / "r_figures").iterdir()}
    assert {"loss.png", "loss.pdf", "loss.svg"} <= names and len(names) == 18


@pytest.mark.slow
def test_each_corpus_has_its_own_best_run(tmp_path: Path) -> None:
    folders = [
        write_run(tmp_path, "chain", overrides=("data=markov",), loss=lambda update: healthy(update) - 1),
        write_run(tmp_path, "text-a", lr=0.001),
        write_run(tmp_path, "text-b"),
    ]
    text = Reader(render_without_figures(*folders)).text
    assert re.search(r"Best of 1 [^:]*markov[^:]*4,096: chain", text)
    assert re.search(r"Best of 2 [^:]*sample[^:]*4,096: text-a", text)


@pytest.mark.slow
def test_seed_table_has_the_differing_settings_and_cis(tmp_path: Path) -> None:
    folders = [
        write_run(tmp_path, f"{lr}-{seed}", lr=lr, seed=seed, loss=lambda update, s=seed: healthy(update) + s / 100)
        for lr in (0.001, 0.002)
        for seed in (0, 2)
    ]
    page = render_without_figures(*folders)
    table = page[page.index("<h2>Results across seeds</h2>") :]
    assert re.findall(r"<th[^>]*>([^<]*)</th>", table)[0] == "optim.lr"
    assert f"{healthy(120) + 0.07:.4f} ± 0.0430" in table  # 4.303 · 0.01414 / √2
    assert "Best of" not in page


@pytest.mark.parametrize("name", ["r.html", "r.md"])
def test_report_has_no_absolute_path(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("llama_c4.results.report.html.select_plots", lambda runs: [])
    folder = write_run(tmp_path / "Jane Doe", "run", state="failed", overrides=("data.cache_dir=/scratch/jane/c4",))
    message = f"{folder}/final.pt is missing; see https://example.org/a/b and/or 3 tokens/s [rank 1 on janes-laptop]"
    (folder / "status.json").write_text(json.dumps({"state": "failed", "message": message}))
    for record in ("environment.json", "lineage.jsonl"):
        (folder / record).write_text(json.dumps({"host": "janes-laptop"}) + "\n")
    write_page([read_run(folder)], tmp_path / name, Opening(title="runs"))
    text = (tmp_path / name).read_text()
    assert [word for word in (str(tmp_path.parent), "Doe", "jane") if word in text] == []
    assert ".../final.pt is missing; see https://example.org/a/b and/or 3 tokens/s" in text


@pytest.mark.slow
def test_large_sweep_states_what_is_omitted(tmp_path: Path) -> None:
    template = read_run(write_run(tmp_path, "run", updates=1, state="interrupted"))

    def run(rate: int) -> RunSummary:
        settings = {**template.settings, "optim.lr": rate}
        return replace(template, path=template.path / f"r{rate}", settings=settings, status={"state": "failed"})

    runs = [run(rate) for rate in range(1000)]
    text = render_page(runs, Opening(title="runs"), [build_chart(TRAIN_LOSS_PLOT, runs)])
    assert len(text.partition("<script>")[0]) < 1_500_000
    page_text = Reader(text).text
    assert "All 1,000 runs" in page_text and "r999" in page_text
    assert all(count in page_text for count in ("12 of 1,000 runs", "10 of 1,000 runs", "991 more"))
    assert "llama-c4 report RUN" in page_text


@pytest.mark.slow
@pytest.mark.parametrize("name", ["=1+1", "-x", "@x", "日本 $HOME"])
def test_reproduction_command_quotes_any_run_name(tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    commands = re.findall("<pre>(.*?)</pre>", render_without_figures(write_run(tmp_path, name)), re.DOTALL)[0]
    args = shlex.split(html.unescape(commands).splitlines()[-1])
    assert args[:2] == ["llama-c4", "train"]
    assert compose_config(args[2:]).run.name == f"{name}-again"


@pytest.mark.slow
def test_markdown_report_opens_with_the_result_and_links_its_figures(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    skip_figures(monkeypatch)
    for lr in (0.001, 0.002):
        write_run(tmp_path / "rates", f"run{lr}", lr=lr, loss=lambda update, lr=lr: healthy(update) + 10 * lr)
    assert main(["report", str(tmp_path / "rates"), "--out", str(tmp_path / "r.md"), "--label", "lr=0.001=slow"]) == 0
    title, answer, figure, *_ = (text := (tmp_path / "r.md").read_text()).split("\n\n")
    assert title == "# rates: 2 runs" and answer.startswith("`slow` has the lowest") and "r_figures/loss.png" in figure
    links = re.findall(r"!\[.*]\((.*)\)", text)
    assert sorted(tmp_path / link for link in links) == sorted((tmp_path / "r_figures").iterdir())
