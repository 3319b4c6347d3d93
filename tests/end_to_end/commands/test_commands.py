"""Commands on a finished run (evaluate, export, report, runs), and the consistency of the run's files."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.config.stored import load_config
from llama_c4.data.preparation import progress
from llama_c4.run.build import build_run_model
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.storage.checkpoint.weights import load_weights
from tests.checkout import ROOT
from tests.micro_run import micro_overrides

MEASURED = ("loss", "perplexity", "bits_per_byte", "num_targets")


@pytest.fixture(scope="module")
def finished(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a finished micro run with checkpoints of epochs 2 and 4."""
    runs = tmp_path_factory.mktemp("finished") / "runs"
    exporting = ["training.checkpoint_policy=interval", "training.checkpoint_every_epochs=2"]
    assert train_main([*micro_overrides(micro_cache, runs), *exporting, "logging.progress=off"]) == 0
    return runs / "micro"


def read_jsonl(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def evaluate(path: Path, *args: str, run: Path) -> dict[str, Any]:
    """Run `llama-c4 evaluate` and return the record that it appends to the run."""
    before = read_jsonl(run / "evaluations.jsonl") if (run / "evaluations.jsonl").exists() else []
    assert main(["evaluate", str(path), *args]) == 0
    after = read_jsonl(run / "evaluations.jsonl")
    assert after[:-1] == before
    return after[-1]


# --- evaluate ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "name"), [(".", "final.pt"), ("final.pt", "final.pt"), ("checkpoints/epoch-0004", "epoch-0004")]
)
def test_evaluating_the_final_checkpoint_reproduces_the_result(
    state: str, name: str, finished: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    record = evaluate(finished / state, run=finished)
    result = json.loads((finished / "result.json").read_text())
    same = (*MEASURED, "update", "cache_identity")
    assert {key: record[key] for key in same} == {key: result[key] for key in same}
    assert (record["kind"], record["scope"], record["state"]) == ("evaluation", "full", name)
    assert f"loss {result['loss']:.6f}" in capsys.readouterr().out


@pytest.mark.slow
def test_corrupt_checkpoint_is_reported_and_an_older_checkpoint_used(
    finished: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = shutil.copytree(finished, tmp_path / "run")
    (run / "final.pt").unlink()
    newest = run / "checkpoints" / "epoch-0004" / "state.pt"
    newest.chmod(0o644)
    os.truncate(newest, 1000)
    for command in (["evaluate", str(run)], ["export", str(run), "--to", str(tmp_path / "hf")]):
        assert main(command) == 0
        output = capsys.readouterr()
        assert str(newest) in output.err and "skipped" in output.err
        assert str(run / "checkpoints" / "epoch-0002") in output.out


@pytest.mark.slow
@pytest.mark.parametrize(("state", "epoch"), [(".", 4), ("checkpoints/epoch-0002", 2), ("checkpoints/epoch-0004", 4)])
def test_subset_evaluation_reproduces_the_epoch_validation(state: str, epoch: int, finished: Path) -> None:
    record = evaluate(finished / state, "--subset", run=finished)
    (logged,) = [r for r in read_jsonl(finished / "metrics.jsonl") if r["kind"] == "validation" and r["epoch"] == epoch]
    same = (*MEASURED, "scope", "update", "num_blocks")
    assert {key: record[key] for key in same} == {key: logged[key] for key in same}


@pytest.mark.slow
@pytest.mark.parametrize("batch_size", [1, 7, 100])
def test_evaluation_batch_size_changes_the_loss_only_by_rounding(batch_size: int, finished: Path) -> None:
    record = evaluate(finished, f"evaluation.batch_size={batch_size}", run=finished)
    assert record["batch_size"] == batch_size
    assert record["loss"] == pytest.approx(json.loads((finished / "result.json").read_text())["loss"], rel=1e-6)


@pytest.mark.slow
def test_long_evaluation_reports_progress(
    finished: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(progress, "_SECONDS_BETWEEN_LINES", 0.0)  # any evaluation is long
    record = evaluate(finished, "evaluation.batch_size=16", run=finished)
    lines = [line.split()[:3] for line in capsys.readouterr().err.splitlines()]
    length = load_config(finished).model.context_length
    assert lines == [["evaluation:", f"{done:,}", "tokens"] for done in range(0, record["num_targets"], 16 * length)]


@pytest.mark.slow
@pytest.mark.parametrize("other", ["data.chain_seed=7", "data.train_tokens=9000"])
def test_evaluation_on_another_cache_is_rejected_and_leaves_no_record(
    other: str, finished: Path, micro_cache: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cache = tmp_path / "other"
    assert main(["prepare", *micro_overrides(cache, tmp_path / "runs"), other]) == 0
    before = (finished / "evaluations.jsonl").exists() and (finished / "evaluations.jsonl").read_bytes()
    capsys.readouterr()
    assert main(["evaluate", str(finished), f"data.cache_dir={cache}"]) == 2
    error = capsys.readouterr().err
    assert str(cache) in error and other.split("=")[0].split(".")[1] in error and "Traceback" not in error
    assert before == ((finished / "evaluations.jsonl").exists() and (finished / "evaluations.jsonl").read_bytes())


# --- export -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("state", [".", "checkpoints/epoch-0002"])
def test_export_reproduces_weights_and_logits_in_transformers(state: str, finished: Path, tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    transformers.utils.logging.disable_progress_bar()
    assert main(["export", str(finished / state), "--to", str(tmp_path / "hf")]) == 0
    theirs = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "hf")
    config = load_config(finished)
    ours = build_run_model(config, build_runtime(config.runtime))
    ours.load_state_dict(dict(load_weights(finished / state).weights))
    assert torch.equal(theirs.model.embed_tokens.weight, ours.embedding.weight)
    tokens = torch.randint(0, 64, (4, 16), generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        difference = (theirs(tokens).logits - ours(tokens)).abs().amax(dim=(0, 2))
    assert difference.shape == (16,) and difference.max() < 1e-4


def test_tokenizer_export_is_rejected_for_synthetic_data(
    finished: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["export", str(finished), "--to", str(tmp_path / "hf"), "--tokenizer"]) == 2
    error = capsys.readouterr().err
    assert "data=markov" in error and "--tokenizer" in error
    assert not (tmp_path / "hf").exists()


# --- report and runs --------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_report_and_runs_show_a_finished_run(
    finished: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["report", str(finished), "--out", str(tmp_path / "report.html")]) == 0
    assert "micro" in (tmp_path / "report.html").read_text()
    capsys.readouterr()
    assert main(["runs", str(finished.parent)]) == 0
    head, line = (line.split("\t") for line in capsys.readouterr().out.splitlines())
    shown = dict(zip(head, line, strict=True))
    assert (shown["run"], shown["state"]) == ("micro", "finished")
    assert float(shown["final loss"]) == json.loads((finished / "result.json").read_text())["loss"]


# --- files of a run ---------------------------------------------------------------------------------------------------


def test_result_and_best_match_the_metrics(finished: Path) -> None:
    records = read_jsonl(finished / "metrics.jsonl")
    result, best = (json.loads((finished / name).read_text()) for name in ("result.json", "best.json"))
    final, last = records[-1], [r for r in records if r["kind"] == "train"][-1]
    validations = [r for r in records if r["kind"] == "validation"]
    assert final["kind"] == "final_validation" and [r["epoch"] for r in validations] == [1, 2, 3, 4]
    assert {key: result[key] for key in MEASURED} == {key: final[key] for key in MEASURED}
    assert result["update"] == last["update"] == final["update"] == 20
    assert result["targets"] == last["targets"] == result["total_targets"] == 2240
    assert result["best"] == min(validations, key=lambda r: r["loss"])
    kept = f"checkpoints/epoch-{best['epoch']:04d}/model.safetensors" if best["epoch"] in (2, 4) else None
    assert best == result["best"] | {"weights": kept}
    assert kept is None or (finished / kept).is_file()


def test_run_files_agree_on_run_id_and_identities(finished: Path, micro_cache: Path) -> None:
    names = ("result.json", "status.json", "environment.json")
    result, status, environment = (json.loads((finished / name).read_text()) for name in names)
    (start,) = read_jsonl(finished / "lineage.jsonl")
    assert result["run_id"] == status["run_id"] == environment["run_id"] == start["run_id"]
    for key in ("recipe_identity", "cache_identity"):
        assert result[key] == environment[key] == getattr(load_weights(finished).header, key)
    assert result["run"] == "micro" and 0 < result["entropy_floor"] < result["loss"]


@pytest.mark.slow
def test_every_field_of_results_and_evaluations_is_documented(finished: Path) -> None:
    documented = set(re.findall(r"`([^`\s]+)`", (ROOT / "docs/appendix/formats.md").read_text(encoding="utf-8")))
    written = set(json.loads((finished / "result.json").read_text())) | set(evaluate(finished, run=finished))
    assert written - documented == set()


@pytest.mark.slow
@pytest.mark.parametrize(("steps", "percentage"), [(35, "50% of the peak"), (17, "97% of the run"), (8, None)])
def test_long_warmup_causes_a_warning(steps: int, percentage: str | None, micro: list[str], tmp_path: Path) -> None:
    assert train_main([*micro, f"lr_schedule.warmup_steps={steps}"]) == 0
    log = (tmp_path / "runs" / "micro" / "run.log").read_text()
    assert ("warm-up" in log) == (percentage is not None)
    assert percentage is None or percentage in log


@pytest.mark.slow
def test_commands_find_a_run_by_its_listed_name(
    finished: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copytree(finished, "outputs/study/micro")
    assert main(["runs"]) == 0
    name = capsys.readouterr().out.splitlines()[1].split("\t")[0]
    assert main(["evaluate", name, "--subset"]) == main(["train", "--resume", name]) == 0
    assert capsys.readouterr().out.count(str(Path("outputs/study/micro"))) == 2
    assert main(["report", name, "--out", "figures/"]) == main(["export", "study/micro", "--to", "hf"]) == 0
    assert Path("figures/report.html").is_file() and Path("hf/config.json").is_file()
    shutil.copytree(finished, "outputs/again/micro")
    assert main(["generate", name]) == 2
    assert "outputs/again/micro, outputs/study/micro" in capsys.readouterr().err
    (tmp_path / name).mkdir()  # an existing path takes precedence over a run name
    assert main(["evaluate", name]) == 2
    assert capsys.readouterr().err.startswith((f"{name}: ", f"{name} "))


@pytest.mark.slow
def test_missing_run_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    for command in (["evaluate"], ["analyse"], ["export", "--to", "x"]):
        assert main([*command, "no/such/run"]) == 2
        assert "no/such/run does not exist" in capsys.readouterr().err


def test_train_py_without_dependencies_suggests_the_virtual_environment() -> None:
    process = subprocess.run(
        [sys.executable, "-S", "train.py"], cwd=ROOT, capture_output=True, text=True
    )  # no packages
    assert process.returncode == 2 and process.stderr.count("\n") == 1 and "source .venv/bin/activate" in process.stderr
