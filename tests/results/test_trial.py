"""`llama-c4 trial` on run folders with chosen final losses."""

import csv
import json
import os
import re
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import llama_c4
from llama_c4.commands.main import main
from llama_c4.results import trial_history
from llama_c4.results.runs.run_summary import read_run
from llama_c4.run.compose import compose_config
from tests.fake_runs import always_nan, write_run

SEED_ERRORS = np.random.default_rng(0).normal(0, 0.003, 16).tolist()


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    return write_run(tmp_path_factory.mktemp("runs"), "one", seed=42)


@pytest.fixture
def write(finished, tmp_path):
    """`write(name, losses)` writes a folder of finished runs. Each folder gets a different learning rate."""

    def write_runs(name, losses, *, first=42):
        folder = tmp_path / name
        folder.mkdir(exist_ok=True)
        lr = 0.001 + sum(map(ord, name)) / 1e6
        for seed, loss in enumerate(losses, first):
            run = shutil.copytree(finished, folder / f"{name}-{seed}")
            config = (run / "config.yaml").read_text().replace("lr: 0.004", f"lr: {lr}")
            (run / "config.yaml").write_text(
                config.replace("  seed: 42\n", f"  seed: {seed}\n").replace("name: one", "name: null")
            )
            for file, fields in (("result.json", {"loss": loss}), ("status.json", {"run_id": f"{name}-{seed}"})):
                (run / file).write_text(json.dumps(json.loads((run / file).read_text()) | fields))
        return folder

    return write_runs


@pytest.fixture
def baseline(write):
    return write("baseline", [3.4 + error for error in SEED_ERRORS])


def run_trial(capsys, *args, code):
    assert main(["trial", *map(str, args)]) == code
    captured = capsys.readouterr()
    return captured.err if code == 2 else captured.out


def read_changes(folder):
    return json.loads((folder.parent / trial_history.HISTORY_FILE).read_text())["changes"]


@pytest.mark.slow
def test_a_change_that_helps_is_run_four_times_and_kept(baseline, write, capsys):
    for runs in (1, 2, 3):
        change = write("change", [3.38], first=41 + runs)
        output = run_trial(capsys, baseline, change, "--confirm", 0, code=11)
        assert output == run_trial(capsys, baseline, change, code=11)
        overrides = re.search(r"\n  llama-c4 train (.*)\n", output)[1].split()
        config = compose_config(overrides)
        assert config.runtime.seed == 42 + runs and config.run.output_dir == str(change) and config.run.name is None

        assert config.optim.lr == read_run(next(change.iterdir())).lr
    output = run_trial(capsys, baseline, write("change", [3.38], first=45), code=10)
    assert re.match(r"keep: .*change gains 0\.019\d", output)
    assert all(part in output for part in ("Dunnett", "t(15) = ", "p = ", "95% CI [", "larger variance", "--confirm"))
    assert output == run_trial(capsys, baseline, write("change", [3.9], first=46), code=10)
    assert [entry["verdict"] for entry in read_changes(baseline)] == ["keep"]


@pytest.mark.slow
def test_dropped_change_stays_dropped_and_counts_once(baseline, write, capsys):
    change = write("change", [3.405])
    output = run_trial(capsys, baseline, change, code=12)
    assert "loses 0.004" in output and "--runs 12" in output
    assert output == run_trial(capsys, baseline, write("change", [3.3] * 5, first=43), code=12)
    moved = change.rename(change.with_name("moved"))
    assert run_trial(capsys, baseline, moved, code=12) == output.replace(str(change), str(moved))
    assert len(read_changes(baseline)) == 1
    run_trial(capsys, baseline, write("change", [3.38], first=60), code=11)  # reuse the folder for a new change
    assert len(read_changes(baseline)) == 2


@pytest.mark.slow
def test_python_api_matches_the_json_output(baseline, write, capsys):
    change = write("change", [3.38])
    result = llama_c4.trial(str(baseline), change)
    assert result == json.loads(run_trial(capsys, baseline, change, "--json", code=11))
    assert (result["verdict"], result["runs"], result["changes"], result["changes_left"]) == ("again", 1, 1, 99)
    assert llama_c4.compose(*result["words"]).runtime.seed == 43


@pytest.mark.slow
def test_kept_change_becomes_the_baseline_with_less_power(baseline, write):
    kept = write("kept", [3.38 + error for error in SEED_ERRORS[:4]])
    first = llama_c4.trial(baseline, kept, confirm=0)
    assert first["verdict"] == "keep"
    result = llama_c4.trial(kept, write("next", [3.36]))
    assert result["baseline"]["runs"] == 4 and result["noise"]["freedom"] == 18  # pooled over both
    assert result["mostly_missed"] > first["mostly_missed"]
    write("kept", [3.38 + error for error in SEED_ERRORS[4:]], first=46)
    result = llama_c4.trial(kept, write("third", [3.36]))
    assert result["baseline"]["runs"] == 16 and result["changes"] == 3
    assert llama_c4.trial(kept, write("next", [3.36], first=43))["baseline"]["runs"] == 4  # unchanged


@pytest.mark.slow
def test_dropped_changes_are_excluded_from_the_variance(baseline, write):
    assert llama_c4.trial(baseline, write("noisy", [3.38, 3.42]), confirm=0)["verdict"] == "drop"
    write("baseline", [3.4], first=58)
    assert llama_c4.trial(baseline, write("other", [3.5]))["noise"]["freedom"] == 16


@pytest.mark.slow
def test_given_noise_is_used(write, capsys):
    single, change = write("one run", [3.4]), write("change", [3.3])
    assert "--noise" in run_trial(capsys, single, change, code=2)
    result = json.loads(run_trial(capsys, single, change, "--noise", "0.0035", "--freedom", "18", "--json", code=11))
    assert result["noise"] == {"deviation": 0.0035, "freedom": 18}
    assert "runs=5" in run_trial(capsys, single, change, "--runs", "5", code=2)


@pytest.mark.slow
def test_paired_seeds_keep_a_small_gain_despite_a_poor_first_seed(write):
    losses = 3.4 + np.array([0.02, -0.01, 0.0, 0.01, -0.02, 0.005, -0.005, 0.0])
    baseline, verdicts = write("baseline", losses, first=1), []
    for seed, loss in enumerate(losses[:4] - [0.0120, 0.0124, 0.0121, 0.0123], 1):
        result = llama_c4.trial(baseline, write("change", [loss], first=seed), confirm=0)
        verdicts.append(result["verdict"])
    assert verdicts == ["again", "again", "again", "keep"]
    assert (result["test"]["name"], result["test"]["df"]) == ("paired t-test", 3)
    assert [result["gain"], *result["test"]["interval"]] == pytest.approx([0.0122, 0.01191, 0.01249], abs=1e-5)


@pytest.mark.slow
def test_all_finished_runs_count(baseline, write):
    result = llama_c4.trial(baseline, write("change", [3.401, 3.39, 3.388, 3.389, 3.391, 3.387]), confirm=0)
    assert (result["verdict"], result["runs"]) == ("keep", 6)


@pytest.mark.slow
def test_next_seed_pairs_with_the_baseline(baseline, write):
    result = llama_c4.trial(baseline, write("change", [3.38], first=1))
    assert llama_c4.compose(*result["words"]).runtime.seed == 42


@pytest.mark.slow
def test_confirmation_needs_new_seeds(baseline, write, capsys):
    losses = [3.38 + error for error in SEED_ERRORS[:10]]
    change = write("change", losses[:4], first=1)
    run_trial(capsys, baseline, change, "--confirm", 6, code=11)
    result = llama_c4.trial(baseline, change, confirm=0)
    assert result["verdict"] == "again" and "confirm=6" in result["warnings"][0]
    write("change", losses[4:], first=5)
    text = run_trial(capsys, baseline, change, "--confirm", 6, "--format", "csv", code=10)
    overall, new = csv.DictReader(text.splitlines())
    assert (overall["test"], overall["runs"], new["runs"]) == ("Welch's t-test", "10", "6")
    assert float(new["gain"]) == pytest.approx(3.4 + np.mean(SEED_ERRORS) - np.mean(losses[4:]))


@pytest.mark.slow
@pytest.mark.parametrize(("stored", "confirm", "code"), [(None, 6, 11), (0, 0, 10), (3, 3, 11)])
def test_a_new_history_confirms_on_six_seeds_and_a_stored_one_keeps_its_number(
    baseline, write, capsys, stored, confirm, code
):
    if stored is not None:
        run_trial(capsys, baseline, write("first", [3.5]), "--confirm", stored, code=12)
    change = write("change", [3.38 + error for error in SEED_ERRORS[4:8]])
    run_trial(capsys, baseline, change, code=code)
    assert llama_c4.trial(baseline, change)["warnings"] == []
    with trial_history.open_history(baseline.parent) as history:
        assert [record.rule.confirm_seeds for record in history.baselines] == [confirm]


@pytest.mark.parametrize("confirm", [-1, 2, True, 6.0])
def test_an_invalid_number_of_confirmation_seeds_is_rejected(confirm):
    with pytest.raises(llama_c4.UserError, match=f"confirm={confirm}"):
        llama_c4.trial("a", "b", confirm=confirm)


@pytest.mark.slow
@pytest.mark.parametrize(("confirm", "expected_confirm"), [(None, 6), (0, 0)])
def test_a_stored_unpaired_test_keeps_its_rule_and_a_new_change_is_paired(baseline, write, confirm, expected_confirm):
    rule = {"mean": 3.4, "runs": 16, "noise": 0.003, "freedom": 15, "factor": 2.1, "most_runs": 4}
    ids = [f"baseline-{seed}" for seed in range(42, 58)]
    against = {"baseline": "baseline", "runs": ids, "asked": [None, None], "rule": rule, "limits": [0.006, 0.004]}
    pending = {"change": "change", "against": 0, "losses": {"change-42": 3.393}, "verdict": "again"}
    file = baseline.parent / trial_history.HISTORY_FILE
    file.write_text(json.dumps({"against": [against], "changes": [pending]}))
    kept = write("change", [3.393, 3.394, 3.393, 3.394, 3.41])
    result = llama_c4.trial(baseline, kept)
    assert (result["verdict"], result["runs"], result["needed"]) == ("keep", 4, pytest.approx(2.1 * 0.003))
    (warning,) = result["warnings"]
    assert trial_history.HISTORY_FILE in warning

    small_gain = [3.4 + SEED_ERRORS[0] - 0.001]  # the unpaired test would drop it
    assert llama_c4.trial(baseline, write("paired", small_gain), confirm=confirm)["verdict"] == "again"
    assert llama_c4.trial(baseline, kept)["verdict"] == "keep"
    stored = json.loads(file.read_text())["against"]
    assert stored[0] == against and ["factor" in entry["rule"] for entry in stored] == [True, False]
    with trial_history.open_history(baseline.parent) as history:
        assert history.baselines[-1].rule.confirm_seeds == expected_confirm
        changes, risk = history.remaining_budget()
        assert history.baselines[-1].rule.risk_spent(changes) == pytest.approx(risk, rel=0.02) and risk < 0.05


# --- kills and concurrency --------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("is_written", [False, True])
def test_kill_does_not_change_the_verdict(is_written, baseline, write, monkeypatch):
    change, true_write = write("change", [3.405]), trial_history.write_json

    def killed(path: Path, value: object) -> None:
        if is_written:
            true_write(path, value)
        os.kill(os.getpid(), signal.SIGKILL)

    monkeypatch.setattr(trial_history, "write_json", killed)
    if (child := os.fork()) == 0:
        llama_c4.trial(baseline, change)
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
    monkeypatch.undo()
    assert (baseline.parent / trial_history.HISTORY_FILE).exists() == is_written
    assert llama_c4.trial(baseline, change)["verdict"] == "drop"
    assert len(read_changes(baseline)) == 1


@pytest.mark.slow
def test_concurrent_trials_are_all_recorded(baseline, write):
    changes = [write(f"change {number}", [3.41]) for number in range(6)]
    with ThreadPoolExecutor() as pool:
        results = list(pool.map(lambda change: llama_c4.trial(baseline, change), [*changes, *changes]))
    assert {entry["verdict"] for entry in results} == {"drop"} and max(entry["changes"] for entry in results) == 6
    assert {entry["change"] for entry in read_changes(baseline)} == set(map(str, changes))


@pytest.mark.slow
def test_history_is_full_after_100_changes(baseline, write, capsys):
    run_trial(capsys, baseline, write("first", [3.41]), code=12)
    file = baseline.parent / trial_history.HISTORY_FILE
    stored = json.loads(file.read_text())
    others = [stored["changes"][0] | {"losses": {f"run {number}": 3.41}} for number in range(99)]
    file.write_text(json.dumps(stored | {"changes": [*stored["changes"], *others]}))
    output = run_trial(capsys, baseline, write("last", [3.3]), code=2)
    assert "100 changes" in output and str(file) in output
    run_trial(capsys, baseline, baseline.parent / "first", code=12)
    file.unlink()
    run_trial(capsys, baseline, baseline.parent / "last", code=11)


@pytest.mark.slow
def test_corrupt_history_is_rejected(baseline, write, capsys):
    for text in ("{", "{}", '{"against": [{}], "changes": []}'):
        (baseline.parent / trial_history.HISTORY_FILE).write_text(text)
        assert trial_history.HISTORY_FILE in run_trial(
            capsys, baseline, write("change", [3.3], first=50 + len(text)), code=2
        )


# --- unusable runs ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_change_that_diverged_is_dropped(baseline, write, capsys, tmp_path):
    write_run(tmp_path / "wild", "wild-42", loss=always_nan)
    assert run_trial(capsys, baseline, tmp_path / "wild", code=12) == f"drop: {tmp_path / 'wild'} diverged\n"
    assert "| drop |" in run_trial(capsys, baseline, tmp_path / "wild", "--format", "markdown", code=12)
    assert "baseline run diverged" in run_trial(capsys, tmp_path / "wild", baseline, code=2)


@pytest.mark.slow
def test_stopped_run_is_resumed_first(baseline, capsys, tmp_path):
    write_run(tmp_path / "change", "half", updates=60, state="interrupted", lr=0.002)
    output = run_trial(capsys, baseline, tmp_path / "change", code=11)
    assert "(half: interrupted)" in output and "1 more run" in output
    config = compose_config(re.search(r"\n  llama-c4 train (.*)\n", output)[1].split())
    assert (config.run.name, config.run.output_dir, config.optim.lr) == ("half", str(tmp_path / "change"), 0.002)
    assert not (tmp_path / trial_history.HISTORY_FILE).exists() or read_changes(baseline) == []
    assert "run.name=half" in run_trial(capsys, tmp_path / "change", baseline, code=2)


@pytest.mark.slow
def test_incomparable_runs_are_rejected(baseline, write, capsys, tmp_path):
    change = write("change", [3.3])
    elsewhere = shutil.copytree(change, tmp_path / "deeper" / "change")
    assert "same parent" in run_trial(capsys, baseline, elsewhere, code=2)
    assert "same run" in run_trial(capsys, baseline, baseline, code=2)
    write_run(tmp_path / "other text", "one", overrides=("data.document_bytes=1000",))
    assert "validation splits" in run_trial(capsys, baseline, tmp_path / "other text", code=2)
    shutil.copytree(change / "change-42", tmp_path / "two" / "a")
    shutil.copytree(baseline / "baseline-42", tmp_path / "two" / "b")
    assert "found 2" in run_trial(capsys, baseline, tmp_path / "two", code=2)


@pytest.mark.slow
def test_single_run_folder_is_accepted_as_a_change(baseline, write, capsys, tmp_path):
    run_dir = (write("change", [3.3]) / "change-42").rename(tmp_path / "alone")
    assert "1 more seed" in run_trial(capsys, baseline, run_dir, code=11)


@pytest.mark.slow
def test_trial_and_report_state_the_caveats_of_their_verdicts(baseline, write, capsys):
    change = write("change", [3.38, 3.381, 3.379, 3.38])
    for file in change.glob("*/environment.json"):
        file.write_text(json.dumps(json.loads(file.read_text()) | {"is_causal": False}))
    assert [caveat["kind"] for caveat in llama_c4.trial(baseline, change)["caveats"]] == ["noncausal"]
    for options in ([], ["--format=markdown"]):
        main(["trial", str(baseline), str(change), *options])
        assert "the change has a model that is not causal" in capsys.readouterr().out
    for options, count in (([], 2), (["--json"], 1), (["--format=latex"], 1)):
        assert main(["report", str(baseline.parent), *options]) == 0
        assert " ".join(capsys.readouterr().out.split()).count("the other model is not causal") == count
