"""Runs of other programs: each known format has its own conventions, and an unknown format's are stated."""

import json
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from llama_c4.config.errors import ConfigError
from llama_c4.config.stored import load_config
from llama_c4.launch.sweeps.cost_forecast import read_throughputs
from llama_c4.results.published.readers.nanogpt_fullbatch import translate_statistics
from llama_c4.results.recipes import recipes
from llama_c4.results.report.plotting.catalog import TRAIN_LOSS_PLOT, select_plots
from llama_c4.results.report.plotting.chart_builder import build_chart
from llama_c4.results.report.plotting.render import render_svg
from llama_c4.results.report.plotting.spec import WIDE_LAYOUT
from llama_c4.results.runs.dynamics_records import load_dynamics
from llama_c4.results.runs.run_summary import RunSummary, read_run, scan

NANOGPT_CONFIG = {
    "mode": "full",
    "batch_tokens": 0,
    "minibatch_source": "stream",
    "micro_tokens": 10,
    "steps": 3,
    "anvil_lr": 0.02,
    "lr_mul": 1.5,
    "seed": 7,
    "out_dir": "runs/a",
}
STEP = {"tokens": 80, "t_grad": 1.5, "t_opt": 0.5, "lr_mul": 0.5}
NANOGPT_ROWS: list[dict[str, Any]] = [
    {"event": "start", "steps": 3, "dataset_checksum": 2**60 + 1},
    {"step": -1, "val_loss": 9.5},
    {"step": 0, **STEP, "train_loss": 9.0, "elapsed": 3.0},
    {"event": "partial_checkpoint", "step": 1},
    {"event": "stopping", "step_done": 1},
    {"event": "resume", "steps": 3, "dataset_checksum": 2**60 + 1},
    {"event": "partial_resume", "step": 1},
    {"step": 1, **STEP, "train_loss": 8.0, "t_grad": 0.5, "elapsed": 1.0, "val_loss": 7.5},
    {"step": 2, **STEP, "train_loss": 7.0, "elapsed": 4.0, "val_loss": 6.5, "val_loss_canon": 6.4, "train_eval": 6.0},
    {"event": "end", "halted": False, "peak_mem_gb": 2.0},
]
WINDOW = {"event": "train", "epoch": 1, "tokens_per_second": 50.0, "training_seconds": 2.0}
TINY_LLM_ROWS: list[dict[str, Any]] = [
    {**WINDOW, "step": 2, "tokens": 100, "loss": 9.0},
    {**WINDOW, "step": 4, "tokens": 180, "loss": 8.1},  # repeated after a resume
    {**WINDOW, "step": 4, "tokens": 180, "loss": 8.0, "local_losses": [7.9, 8.1]},
    {"event": "validation", "step": 4, "tokens": 180, "loss": 7.5},
    {"event": "final_validation", "step": 4, "tokens": 180, "loss": 7.4, "evaluation_tokens": 999},
]
GENERIC_ROWS: list[dict[str, Any]] = [{"step": 9, "train_loss": 4.0}, {"step": 10, "val_loss": 4.2}]


@pytest.fixture(autouse=True)
def working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write_folder(name: str, rows: list[dict[str, Any]], **files: dict[str, Any]) -> Path:
    folder = Path(name)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "metrics.jsonl").write_text("\n".join(map(json.dumps, rows)))
    for stem, content in files.items():
        (folder / f"{stem}.{'yaml' if stem == 'resolved' else 'json'}").write_text(json.dumps(content))
    return folder


def losses(run: RunSummary, kind: str) -> list[tuple[int, int, float]]:
    return [(row["update"], row["targets"], row["loss"]) for row in run.get_records(kind)]


@pytest.mark.slow
def test_folders_in_the_writers_formats_give_the_expected_values() -> None:
    root = Path(__file__).with_name("example_runs")
    runs = scan(root)
    assert {
        str(run.display_path.relative_to(root)): {
            "finished": run.state == "finished",
            "updates": run.update,
            "tokens_per_update": (run.targets or 0) / (run.update or 1),
            "validation_after_updates": [row["update"] for row in run.get_records("validation")],
            "final_validation_loss": run.final_loss,
            "final_training_sample_loss": run.training_sample_loss,
        }
        for run in runs
    } == json.loads((root / "expected.json").read_text())
    measured = [load_dynamics(run) for run in runs]
    assert not any(run.errors for run in measured)
    figures = {plot.name for plot in select_plots(measured)}
    assert {"noise_scale", "eigenvalues", "singular_values", "line_probe", "stability"} <= figures


@pytest.mark.parametrize("files", [{"config": NANOGPT_CONFIG}, {}])
def test_nanogpt_evaluations_follow_their_step_and_tokens_are_per_step(files: dict[str, Any]) -> None:
    run = read_run(write_folder("run", NANOGPT_ROWS, **files))
    assert losses(run, "train") == [(1, 80, 9.0), (2, 160, 8.0), (3, 240, 7.0)]
    assert losses(run, "validation") == [(0, 0, 9.5), (2, 160, 7.5), (3, 240, 6.5)]
    assert losses(run, "training_sample") == [(3, 240, 6.0)]
    assert (run.state, run.final_loss, run.total_targets, run.errors) == ("finished", 6.5, 240, ())


def test_nanogpt_settings_and_times_span_all_attempts() -> None:
    run = read_run(write_folder("run", NANOGPT_ROWS, config=NANOGPT_CONFIG))
    assert (run.lr, run.seed, run.settings["training.batch_tokens"], run.get_records("train")[0]["lr"]) == (
        0.03,
        7,
        80,
        0.01,
    )
    assert (run.seconds("elapsed_seconds"), run.seconds("training_seconds"), run.peak_memory_bytes) == (7, 5, 2**31)
    assert [row.get("targets_per_second") for row in run.get_records("train")] == [40, None, 40]
    assert int(run.environment["dataset_checksum"]) == 2**60 + 1


@pytest.mark.parametrize(
    ("ending", "state"),
    [([], "published"), ([{"event": "stopping"}], "interrupted"), ([{"event": "end", "halted": True}], "halted")],
)
def test_unfinished_nanogpt_run_has_no_final_loss(ending: list[dict[str, Any]], state: str) -> None:
    read_run(write_folder("run", NANOGPT_ROWS))  # an earlier translation must leave nothing stale
    run = read_run(write_folder("run", NANOGPT_ROWS[:-2] + ending))
    assert (run.state, run.final_loss, run.subset_loss) == (state, None, 7.5)


def test_nanogpt_dynamics_reach_the_figures() -> None:
    sharp = {"sharp/lambda_max": 60.0, "sharp/lanczos_seconds": 31.0}
    measured = {"gns/B_simple_tokens": 5.0, "line/a_star": 0.7, "spec/sv/w/qk_bank/top": 3.0}
    rows = [{"step": -1, "names": ["qk_bank"]}, {"step": 0, **sharp}, {"step": 1, **sharp, **measured}]
    folder = write_folder("run", NANOGPT_ROWS)
    (folder / "dynamics/arrays").mkdir(parents=True)
    (folder / "dynamics/scalars.jsonl").write_text("\n".join(map(json.dumps, rows)))
    np.savez(folder / "dynamics/arrays/step_000001.npz", line_alphas=[-0.5, 0, 1], line_losses=[9.0, 8.0, 7.5])
    (folder / "posthoc_curvature").mkdir()
    (folder / "posthoc_curvature/step_000002.json").write_text('{"step": 2, "sharp/lambda_max": 70.0}')
    run = load_dynamics(read_run(folder))
    plots = [plot for plot in select_plots([run]) if not plot.is_required]
    assert {plot.name: [(c.x.tolist(), c.y.tolist()) for _, c in plot.extract_curves(run)] for plot in plots} == {
        "noise_scale": [([80], [5])],
        "line_probe": [([-0.5, 0, 1], [1, 0, -0.5])],
        "eigenvalues": [([80, 160], [60, 70])],
        "singular_values": [([80], [3])],
    }
    (folder / "dynamics/arrays/step_000001.npz").write_bytes(b"PK\x03\x04")
    assert "step_000001.npz" in read_run(folder).errors[0]


def test_statistics_with_another_definition_are_converted_or_kept_apart() -> None:
    theirs = {"cos/grad_update": -0.25, "spec/sv/u/lm_head/eff_rank": 1.384}
    ours = {"cos/update_descent": 0.25, "spec/sv/update/energy_rank/lm_head": 1.384}
    assert translate_statistics(theirs, loss_scale=1000) == ours


@pytest.mark.parametrize(("config", "loss_scale"), [({"loss_scale": 1}, 1), ({"loss_scale": 512.0}, 512), ({}, 49152)])
def test_only_the_adam_stability_ratio_is_rescaled(config: dict[str, float], loss_scale: int) -> None:
    """A parameter with curvature 3 and a constant gradient 0.02 has the ratio 0.03 · 3 / 0.02 / 6 at any scale."""
    second_moment = (loss_scale * 0.02) ** 2
    measured = {
        "sharp/adam_precond_lambda_max": 0.03 * 3 / math.sqrt(second_moment),
        "sharp/adam_eos_threshold_min_beta1": 6,
        "sharp/lambda_max": 3,
    }
    rows = [*NANOGPT_ROWS, {"step": 1, **measured}]
    folder = write_folder("run", rows, config=NANOGPT_CONFIG | config)
    (folder / "posthoc_curvature").mkdir()
    posthoc = {"step": 2, **measured, "anvil_precond/over_threshold": 2}
    (folder / "posthoc_curvature/step_000002.json").write_text(json.dumps(posthoc))
    stale = {"kind": "dynamics", "update": 2, "targets": 80, "adam_precond/over_threshold": 1e-5}
    (read_run(folder).path / "dynamics/scalars.jsonl").write_text(json.dumps(stale) + "\n")  # an earlier import

    run = load_dynamics(read_run(folder))
    curves = {}
    for plot in select_plots([run]):
        curves |= {layer.field: curve.y.tolist() for layer, curve in plot.extract_curves(run)}
    assert curves["adam_precond/over_threshold"] == pytest.approx([0.75, 0.75])
    assert (curves["anvil_precond/over_threshold"], curves["extremes/top_1"]) == ([2], [3, 3])


def test_tiny_llm_event_names_the_loss_and_steps_count_finished_updates() -> None:
    config = {"optimizer": {"lr": 0.01}, "runtime": {"seed": 3}}
    write_folder("runs/a", TINY_LLM_ROWS, status={"status": "complete", "parameters": 50}, resolved=config)
    (run,) = scan(Path("runs"))
    assert losses(run, "train") == [(2, 100, 9.0), (4, 180, 8.0)] and losses(run, "validation") == [(4, 180, 7.5)]
    assert (run.state, run.final_loss, run.lr, run.seed, run.num_parameters) == ("finished", 7.4, 0.01, 3, 50)
    assert (run.seconds("training_seconds"), run.worker_losses, run.total_targets) == (4, [7.9, 8.1], 180)


@pytest.mark.parametrize(
    ("status", "state", "loss"),
    [
        ({"status": "interrupted"}, "interrupted", None),
        ({"status": "failed", "error": "OSError: disk full"}, "failed", None),
        ({"status": "failed", "error": "FloatingPointError: nonfinite training loss"}, "diverged", None),
        ({"status": "complete", "step": 4, "tokens": 180, "final_validation": {"loss": 7.4}}, "finished", 7.4),
    ],
)
def test_tiny_llm_status_is_read_without_metrics(status: dict[str, Any], state: str, loss: float | None) -> None:
    config = {"model": {"ffn_width": 8}, "training": {"batch_tokens": 50}}
    (write_folder("run", [], status=status, resolved=config) / "metrics.jsonl").unlink()
    run = read_run(Path("run"))
    assert (run.state, run.final_loss) == (state, loss)


@pytest.mark.parametrize("writer", ["nanogpt", "tiny_llm", "unknown"])
def test_runs_that_differ_in_seed_and_output_folder_form_one_recipe(
    writer: str, capsys: pytest.CaptureFixture[str]
) -> None:
    for lr in (0.1, 0.2):
        for seed in (1, 2, 3):
            name = f"runs/{lr}_{seed}"
            if writer == "nanogpt":
                write_folder(name, NANOGPT_ROWS, config=NANOGPT_CONFIG | {"lr_mul": lr, "seed": seed, "out_dir": name})
            elif writer == "tiny_llm":
                runtime = {"seed": seed, "output_dir": name}
                write_folder(name, TINY_LLM_ROWS, resolved={"optimizer": {"lr": lr}, "runtime": runtime})
            else:
                write_folder(name, GENERIC_ROWS, config={"lr": lr, "train": {"seed": seed}, "run_name": name})
    assert [row["seeds"] for row in recipes("runs")] == [3, 3]
    assert capsys.readouterr().err.count("Assumed:") == (writer == "unknown")


@pytest.mark.parametrize("config", [{}, {"seed": 1}, {"lr": 0.1}])
def test_runs_without_a_seed_or_a_recipe_stay_separate(config: dict[str, Any]) -> None:
    for name in ("runs/a", "runs/b"):
        write_folder(name, GENERIC_ROWS, config=config)
    assert len(recipes("runs")) == 2


@pytest.mark.parametrize("tokens", [(64, 64), (64, 128), (64.0, 128.0)])
def test_unknown_format_accepts_per_step_and_cumulative_tokens(tokens: tuple[float, float]) -> None:
    rows = [{"step": step, "loss": 5.0, "tokens": count} for step, count in enumerate(tokens)]
    assert read_run(write_folder("run", rows)).targets == 128


def test_unknown_format_keeps_other_splits_out_of_the_training_loss() -> None:
    rows = [{"step": step, "split": split, "loss": step + 4} for step, split in enumerate(("train", "val", "test"))]
    run = read_run(write_folder("batch_4.7M/run", rows))
    assert losses(run, "train") == [(1, 4_700_000, 4)] and run.final_loss == 5


@pytest.mark.parametrize(("max_steps", "loss"), [(10, 4.2), (20, None)])
def test_unknown_format_has_a_final_loss_only_at_its_budget(max_steps: int, loss: float | None) -> None:
    assert read_run(write_folder("run", GENERIC_ROWS, config={"max_steps": max_steps})).final_loss == loss


def test_published_throughput_does_not_enter_forecasts() -> None:
    write_folder("runs/a", TINY_LLM_ROWS, status={"status": "complete", "parameters": 50})
    assert read_throughputs(Path("runs")) == {}


@pytest.mark.slow
@pytest.mark.parametrize(("batch_tokens", "is_log"), [(10, False), (1000, True)])
def test_very_different_budgets_share_a_logarithmic_x_axis(batch_tokens: int, is_log: bool) -> None:
    for size in (1, batch_tokens):
        write_folder(f"runs/{size}", GENERIC_ROWS, config={"batch_tokens": size, "max_steps": 10})
    assert ("tokens (log scale)" in render_svg(build_chart(TRAIN_LOSS_PLOT, scan(Path("runs"))), WIDE_LAYOUT)) == is_log


def test_spellings_of_a_number_are_one_setting() -> None:
    write_folder("runs/a", GENERIC_ROWS, config={"lr": "1e-3", "seed": "1", "width": 8.0})
    write_folder("runs/b", GENERIC_ROWS, config={"lr": 0.001, "seed": 2, "width": 8})
    assert [row["seeds"] for row in recipes("runs")] == [2]


def test_tiny_llm_loss_of_an_unknown_event_is_reported() -> None:
    run = read_run(write_folder("run", [*TINY_LLM_ROWS, {"event": "test", "step": 4, "loss": 1.0}]))
    assert run.final_loss == 7.4 and "line 6" in run.errors[0]


def test_foreign_settings_are_rejected_as_a_configuration_without_a_crash() -> None:
    # `compare --over` and `trial` try to load them to suggest further runs.
    run = read_run(write_folder("run", NANOGPT_ROWS, config=NANOGPT_CONFIG | {"vocab_size": 50257}))
    with pytest.raises(ConfigError):
        load_config(run.path)


def test_corrupt_values_are_reported_by_line_and_nan_means_diverged() -> None:
    rows = [{"step": 0, "loss": "high"}, {"step": 1, "loss": math.nan}]
    run = read_run(write_folder("run", rows, config={"clip": math.inf}))
    assert run.is_diverged and run.settings["clip"] == math.inf
    assert len(run.errors) == 1 and "line 1" in run.errors[0]


@pytest.mark.slow
@settings(max_examples=40, derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
@given(data=st.data())
def test_arbitrary_values_never_crash_a_reader(data: st.DataObject) -> None:
    formats = [(NANOGPT_CONFIG, *NANOGPT_ROWS), ({"a": 1}, *TINY_LLM_ROWS), ({"seed": 1, "lr": 1}, *GENERIC_ROWS)]
    values = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=3) | st.just([1]) | st.just({})
    config, *rows = (
        row | data.draw(st.dictionaries(st.sampled_from(list(row)), values, max_size=2))
        for row in data.draw(st.sampled_from(formats))
    )
    run = read_run(write_folder("run", rows, config=config))
    updates = [row["update"] for row in run.get_records("train")]
    assert run.state and updates == sorted(set(updates))
