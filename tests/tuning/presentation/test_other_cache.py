"""`report` and `plot` of a study with `--cache`, from the losses that `evaluate` has stored."""

import csv
import json
import shutil
from contextlib import nullcontext
from pathlib import Path
from statistics import fmean

import pytest

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.errors import UserError
from llama_c4.config.stored import load_config
from llama_c4.results.runs.evaluations import find_cache
from tests.data.small_cache import write_cache
from tests.tuning.study_folder import chart_of, read_files, read_rows

DIGEST = "0123456789abcdef"


def compute_loss(config):
    """Favor SGD, larger models and, unlike the validation split, high rates."""
    noise = 0.001 * config.runtime.seed ** (2 if config.optim.name == "sgd" else 1)
    return 6 - 0.5 * (config.optim.name == "sgd") - 0.01 * config.model.hidden_size - config.optim.lr + noise


def store_losses(cache_dir="caches/code", digest=DIGEST, compute_loss=compute_loss, **changes):
    """Write what `evaluate study data.cache_dir=CACHE` writes, and what an export needs."""
    for file in Path("study/confirm").rglob("result.json"):
        config = load_config(file.parent)
        result = json.loads(file.read_text())
        file.write_text(json.dumps(result | {"update": 8}))
        record = {"kind": "evaluation", "scope": "full", "update": 8, "loss": compute_loss(config), "num_targets": 99}
        record |= {"context_length": 16, "cache_identity": "other", "cache_dir": cache_dir, **changes}
        folder = file.parent / "other_caches" / digest
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / "evaluations.jsonl").open("a") as lines:
            print(json.dumps(record), file=lines)


@pytest.fixture
def run(capsys):
    """`run(*args, code=0)` returns the output of a command, or its error."""

    def run_command(*args, code=0):
        capsys.readouterr()
        exit_code, output = main(list(args)), capsys.readouterr()
        assert exit_code == code, output.err
        return output.err if code else output.out

    return run_command


def test_the_table_and_figure_keep_the_study_and_take_the_caches_losses(lab, run):
    assert lab.start("optim=adamw,sgd") == 0
    store_losses()
    store_losses(context_length=64, loss=9.0)
    Path("code").mkdir()  # a folder that only has the cache's name, such as that of its text
    files = read_files("study")
    results = json.loads(run("report", "study", "--cache", "code", "--json"))

    for row, own in zip(results["results"], read_rows(), strict=True):
        assert all(row[key] == own[key] for key in ("stage", "arm", "settings", "seeds", "tuning_error"))
        confirmed = [config for config in lab.trained if "confirm" in config.run.output_dir]
        expected = fmean(compute_loss(config) for config in confirmed if config.optim.name == row["arm"])
        assert row["loss"] == pytest.approx(expected, abs=1e-12) and row["speedup"] is None
    adamw, sgd = results["results"]
    assert sgd["difference"] == pytest.approx(sgd["loss"] - adamw["loss"]) and sgd["verdict"] == "better"
    assert results["cache"] == {"name": "code", "digest": DIGEST, "num_targets": 99}

    chart = chart_of(cache=Path("code"))
    assert chart.estimates[0].value == sgd["difference"] and "on code" in chart.standalone_caption
    text = " ".join(run("report", "study", "--cache", "code").split())
    assert "On code, at" in text and "code (99 tokens)" in text and "nor retuning" in text
    assert "final validation" not in text + chart.standalone_caption
    assert "speedup" not in run("report", "study", "--cache", "code", "--arms", "sgd,adamw").lower()
    assert read_files("study") == files


@pytest.mark.slow
def test_every_format_names_the_cache_also_in_an_export(lab, run, tmp_path, monkeypatch):
    assert lab.start("optim=adamw,sgd", "model.hidden_size=16,32") == 0
    store_losses(str(tmp_path / "private/code"))
    expected = json.loads(run("report", "study", "--cache", "code", "--json"))["results"]
    run("export", "study", "--to", "copy")
    shutil.rmtree("study")
    monkeypatch.undo()  # of the stand-in for the page
    monkeypatch.chdir(tmp_path)

    assert "--cache code" in Path("copy/README.md").read_text()
    for name in ("code", DIGEST, str(tmp_path / "private/code")):
        assert json.loads(run("report", "copy", "--cache", name, "--json"))["results"] == expected
    command = ["report", "copy", "--cache", "code"]
    run(*command, "--out", "page.md")
    texts = [run(*command), run(*command, "--format", "latex"), run(*command, "--format", "markdown")]
    for text in (*texts, Path("page.md").read_text()):
        assert "on code" in " ".join(text.split()) and "speedup" not in text.lower() and "private" not in text
    assert [file.name for file in Path("page_figures").iterdir()] == ["difference.png"]
    rows = list(csv.DictReader(run(*command, "--format", "csv").splitlines()))
    assert [float(row["loss"]) for row in rows] == [row["loss"] for row in expected]
    run("plot", "copy", "--cache", "code", "--x", "parameters")
    assert Path("plot-code.pdf").is_file() and "on code" in llama_c4.plot("copy", cache="code").texts[0].get_text()
    assert f"{rows[0]['loss']:.5}" in run("compare", "copy/confirm/size-1", "--cache", "code")


def test_the_validation_split_chooses_among_near_ties(lab, run):
    search = {"seeds": [1, 2], "speedup": False, "bounds": {"optim.lr": [0.007, 0.014]}, "max_ties": 2, "tie": 0.2}
    overrides = [text for text in lab.base if not text.startswith("runtime.seed")]
    study = {"name": "ties", "overrides": overrides, "seeds": [42], "search": search, "stages": {"small": {}}}
    Path("ties.yaml").write_text(json.dumps(study | {"arms": {"adamw": []}}))
    assert lab.tune("ties.yaml") == 0
    store_losses(compute_loss=lambda config: 6 + config.optim.lr + 0.001 * config.runtime.seed)
    rates = {load_config(file.parent).optim.lr for file in Path("study/confirm").glob("*/*-adamw-*/result.json")}
    baseline = json.loads(run("report", "study", "--cache", "code", "--json"))["results"][0]
    assert baseline["settings"] == read_rows()[0]["settings"] and baseline["settings"]["optim.lr"] > min(rates)


@pytest.mark.slow
def test_missing_losses_and_unknown_caches_are_errors(lab, run):
    assert lab.start("optim=adamw,sgd", "--no-speedup") == 0
    store_losses()
    assert f"{DIGEST} (was caches/code)" in run("report", "study", "--cache", "cod", code=2)
    store_losses("elsewhere/code", "f" * 16)
    assert "f" * 16 in run("report", "study", "--cache", "code", code=2)
    run("report", "study", "--cache", "caches/code")

    lab.grow("runtime.seed=3")
    run("export", "study", "--to", "copy")
    assert "evaluate study data.cache_dir=caches/code" in run("plot", "study", "--cache", "caches/code", code=2)
    assert "evaluate STUDY data.cache_dir=caches/code" in run("report", "copy", "--cache", "caches/code", code=2)


@pytest.mark.slow
def test_no_option_mixes_in_the_validation_split(lab, run):
    assert lab.start("optim=adamw,sgd", "--no-speedup") == 0
    store_losses()
    for options in ({"x": "tokens"}, {"x": "lr"}, {"y": "grad_norm"}, {"hue": "optim"}, {"x": "total_tokens"}):
        with pytest.raises(UserError, match=r"--cache|--x"):
            chart_of(cache=Path("code"), **options)
    assert "report" in run("plot", "study", "--cache", "code", "--arms", "sgd", code=2)
    assert "--out" in run("report", "study", "--cache", "code", "--out", "study/report.html", code=2)
    for command in ("report", "plot"):
        assert "compare --cache" in run(command, "study/confirm", "--cache", "code", code=2)


def test_what_a_cache_cannot_show_is_an_error_with_the_hint_that_can_help(lab, run):
    assert lab.start("--no-speedup") == 0
    store_losses()
    for options in ({"x": "tokens"}, {"x": "lr"}, {"y": "grad_norm"}, {"hue": "optim"}):
        with pytest.raises(UserError, match="has only final losses"):
            chart_of(cache=Path("code"), **options)
    with pytest.raises(UserError, match="no differences along this axis"):
        chart_of(cache=Path("code"), x="total_tokens")
    assert "no two arms" in run("plot", "study", "--cache", "code", code=2)
    for command, out in (("report", "study/report.html"), ("plot", "study/report_figures/a.pdf")):
        assert "--out" in run(command, "study", "--cache", "code", "--out", out, code=2)
        assert "compare --cache" in run(command, "study/confirm", "--cache", "code", code=2)

    file = min(Path("study").rglob("evaluations.jsonl"))
    file.unlink()
    assert "llama-c4 resume study" in run("report", "study", "--cache", "code", code=2)
    (file.parents[2] / "final.pt").touch()
    assert "Run `llama-c4 evaluate study data.cache_dir=caches/code`" in run(
        "report", "study", "--cache", "code", code=2
    )
    run("export", "study", "--to", "copy")
    assert "--cache code" in Path("copy/README.md").read_text()
    assert "An export has no weights" in run("report", "copy", "--cache", "code", code=2)


@pytest.mark.parametrize(
    ("option", "digest", "error"),
    [
        ("old/code", "a1", None),
        ("new/code", "b2", None),
        ("b2", "b2", None),
        ("news", "c3", None),
        ("elsewhere/news", "c3", None),
        ("code", None, "several recorded caches"),
        ("cod", None, r"no such cache.*a1 \(was old/code\)"),
        ("sampled", None, "no such cache"),
    ],
)
def test_an_absent_cache_is_found_by_its_recorded_path_name_or_digest(option, digest, error, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    recorded = [("old/code", "a1"), ("new/code", "b2"), ("news", "c3"), ("moved/news", "c3"), ("sampled", "d4")]
    for index, (cache_dir, own_digest) in enumerate(recorded):
        scope = "subset" if cache_dir == "sampled" else "full"
        record = {"kind": "evaluation", "scope": scope, "cache_dir": cache_dir, "cache_identity": "x", "num_targets": 9}
        folder = Path(f"run-{index}/other_caches/{own_digest}")
        folder.mkdir(parents=True)
        (folder / "evaluations.jsonl").write_text(json.dumps(record) + "\n")
    with pytest.raises(UserError, match=error) if error else nullcontext():
        assert find_cache(Path(option), Path().glob("run-*")).digest == digest

    cache = write_cache(Path(option), ancestors=(("shorter", 9),))
    assert find_cache(Path(option), Path().glob("run-*")).identities == (cache.identity, "shorter")


@pytest.mark.parametrize(
    ("options", "name"),
    [(["--cache", "caches/code"], "plot-code.pdf"), (["--cache", "code", "--arms", "a,b"], "plot-a-b-code.pdf")],
)
def test_the_figure_on_a_cache_has_its_own_default_file(options, name, run, tmp_path, monkeypatch):
    files = []
    monkeypatch.setattr("llama_c4.commands.plot.plot_folders", lambda folders, request, out: files.append(out))
    run("plot", str(tmp_path), *options)
    assert files == [Path(name)]
