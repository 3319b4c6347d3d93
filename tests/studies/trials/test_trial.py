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
from llama_c4.config.compose import compose_config
from llama_c4.results.run_summary import read_run
from llama_c4.studies.trials import history as tried
from tests.fake_runs import always_nan, write_run

LUCK = np.random.default_rng(0).normal(0, 0.003, 16).tolist()


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    return write_run(tmp_path_factory.mktemp("runs"), "one", seed=42)


@pytest.fixture
def write(finished, tmp_path):
    """`write(name, losses)` writes a folder of finished runs, which differ from those of other folders in their lr."""

    def written(name, losses, *, first=42):
        folder = tmp_path / name
        folder.mkdir(exist_ok=True)
        lr = 0.001 + sum(map(ord, name)) / 1e6
        for seed, loss in enumerate(losses, first):
            run = shutil.copytree(finished, folder / f"{name}-{seed}")
            config = (run / "config.yaml").read_text().replace("lr: 0.004", f"lr: {lr}")
            (run / "config.yaml").write_text(
                config.replace("seed: 42,", f"seed: {seed},").replace("name: one", "name: null")
            )
            for file, more in (("result.json", {"loss": loss}), ("status.json", {"run_id": f"{name}-{seed}"})):
                (run / file).write_text(json.dumps(json.loads((run / file).read_text()) | more))
        return folder

    return written


@pytest.fixture
def baseline(write):
    return write("baseline", [3.4 + luck for luck in LUCK])


def asked(capsys, *words, code):
    assert main(["trial", *map(str, words)]) == code
    said = capsys.readouterr()
    return said.err if code == 2 else said.out


def remembered(folder):
    return json.loads((folder.parent / tried.FILE).read_text())["changes"]


def test_a_change_that_helps_is_run_four_times_and_kept(baseline, write, capsys):
    for runs in (1, 2, 3):
        change = write("change", [3.38], first=41 + runs)
        said = asked(capsys, baseline, change, code=11)
        assert said == asked(capsys, baseline, change, code=11)
        words = re.search(r"\n  llama-c4 train (.*)\n", said)[1].split()
        again = compose_config(words)
        assert again.runtime.seed == 42 + runs and again.run.output_dir == str(change) and again.run.name is None

        assert again.optim.lr == read_run(next(change.iterdir())).lr
    said = asked(capsys, baseline, write("change", [3.38], first=45), code=10)
    assert re.match(r"keep: .*change gains 0\.019\d", said)
    assert all(part in said for part in ("Dunnett", "t(15) = ", "p = ", "95% CI [", "larger variance", "--confirm"))
    assert said == asked(capsys, baseline, write("change", [3.9], first=46), code=10)
    assert [one["verdict"] for one in remembered(baseline)] == ["keep"]


def test_what_is_dropped_stays_dropped_and_counts_once(baseline, write, capsys):
    change = write("change", [3.405])
    said = asked(capsys, baseline, change, code=12)
    assert "loses 0.004" in said and "--runs 12" in said
    assert said == asked(capsys, baseline, write("change", [3.3] * 5, first=43), code=12)
    moved = change.rename(change.with_name("moved"))
    assert asked(capsys, baseline, moved, code=12) == said.replace(str(change), str(moved))
    assert len(remembered(baseline)) == 1
    asked(capsys, baseline, write("change", [3.38], first=60), code=11)  # the folder is used again, for another change
    assert len(remembered(baseline)) == 2


def test_python_gets_the_same(baseline, write, capsys):
    change = write("change", [3.38])
    found = llama_c4.trial(str(baseline), change)
    assert found == json.loads(asked(capsys, baseline, change, "--json", code=11))
    assert (found["verdict"], found["runs"], found["changes"], found["changes_left"]) == ("again", 1, 1, 99)
    assert llama_c4.compose(*found["words"]).runtime.seed == 43


def test_a_kept_change_is_the_next_baseline_and_needs_more(baseline, write):
    kept = write("kept", [3.38 + luck for luck in LUCK[:4]])
    first = llama_c4.trial(baseline, kept)
    assert first["verdict"] == "keep"
    found = llama_c4.trial(kept, write("next", [3.36]))
    assert found["baseline"]["runs"] == 4 and found["noise"]["freedom"] == 18  # of both baselines together
    assert found["mostly_missed"] > first["mostly_missed"]
    write("kept", [3.38 + luck for luck in LUCK[4:]], first=46)
    found = llama_c4.trial(kept, write("third", [3.36]))
    assert found["baseline"]["runs"] == 16 and found["changes"] == 3
    assert llama_c4.trial(kept, write("next", [3.36], first=43))["baseline"]["runs"] == 4  # as it began


def test_changes_that_were_not_kept_say_nothing_of_the_noise(baseline, write):
    assert llama_c4.trial(baseline, write("noisy", [3.38, 3.42]))["verdict"] == "drop"
    write("baseline", [3.4], first=58)
    assert llama_c4.trial(baseline, write("other", [3.5]))["noise"]["freedom"] == 16


def test_noise_from_elsewhere(write, capsys):
    one, change = write("one run", [3.4]), write("change", [3.3])
    assert "--noise" in asked(capsys, one, change, code=2)
    found = json.loads(asked(capsys, one, change, "--noise", "0.0035", "--freedom", "18", "--json", code=11))
    assert found["noise"] == {"deviation": 0.0035, "freedom": 18}
    assert "runs=5" in asked(capsys, one, change, "--runs", "5", code=2)


def test_paired_seeds_keep_a_small_gain_despite_a_poor_first_seed(write):
    losses = 3.4 + np.array([0.02, -0.01, 0.0, 0.01, -0.02, 0.005, -0.005, 0.0])
    baseline, verdicts = write("baseline", losses, first=1), []
    for seed, loss in enumerate(losses[:4] - [0.0120, 0.0124, 0.0121, 0.0123], 1):
        result = llama_c4.trial(baseline, write("change", [loss], first=seed))
        verdicts.append(result["verdict"])
    assert verdicts == ["again", "again", "again", "keep"]
    assert (result["test"]["name"], result["test"]["df"]) == ("paired t-test", 3)
    assert [result["gain"], *result["test"]["interval"]] == pytest.approx([0.0122, 0.01191, 0.01249], abs=1e-5)


def test_all_finished_runs_count(baseline, write):
    result = llama_c4.trial(baseline, write("change", [3.401, 3.39, 3.388, 3.389, 3.391, 3.387]))
    assert (result["verdict"], result["runs"]) == ("keep", 6)


def test_the_next_seed_has_a_partner(baseline, write):
    result = llama_c4.trial(baseline, write("change", [3.38], first=1))
    assert llama_c4.compose(*result["words"]).runtime.seed == 42


def test_confirmation_needs_new_seeds(baseline, write, capsys):
    losses = [3.38 + error for error in LUCK[:10]]
    change = write("change", losses[:4], first=1)
    asked(capsys, baseline, change, "--confirm", 6, code=11)
    result = llama_c4.trial(baseline, change)
    assert result["verdict"] == "again" and "confirm=6" in result["warnings"][0]
    write("change", losses[4:], first=5)
    text = asked(capsys, baseline, change, "--confirm", 6, "--format", "csv", code=10)
    overall, new = csv.DictReader(text.splitlines())
    assert (overall["test"], overall["runs"], new["runs"]) == ("Welch's t-test", "10", "6")
    assert float(new["gain"]) == pytest.approx(3.4 + np.mean(LUCK) - np.mean(losses[4:]))


@pytest.mark.parametrize("confirm", [-1, 2, True, 6.0])
def test_an_invalid_number_of_confirmation_seeds_is_rejected(confirm):
    with pytest.raises(llama_c4.UserError, match=f"confirm={confirm}"):
        llama_c4.trial("a", "b", confirm=confirm)


def test_a_stored_unpaired_history_keeps_its_rule(baseline, write):
    rule = {"mean": 3.4, "runs": 16, "noise": 0.003, "freedom": 15, "factor": 2.1, "most_runs": 4}
    ids = [f"baseline-{seed}" for seed in range(42, 58)]
    against = {"baseline": "baseline", "runs": ids, "asked": [None, None], "rule": rule, "limits": [0.006, 0.004]}
    pending = {"change": "change", "against": 0, "losses": {"change-42": 3.393}, "verdict": "again"}
    file = baseline.parent / tried.FILE
    file.write_text(json.dumps({"against": [against], "changes": [pending]}))
    kept = write("change", [3.393, 3.394, 3.393, 3.394, 3.41])
    result = llama_c4.trial(baseline, kept)
    assert (result["verdict"], result["runs"], result["needed"]) == ("keep", 4, pytest.approx(2.1 * 0.003))
    assert tried.FILE in result["warnings"][0]
    assert llama_c4.trial(kept, write("next", [3.42]))["verdict"] == "drop"
    small_gain = [3.4 + LUCK[0] - 0.001]
    assert llama_c4.trial(baseline, write("unpaired", small_gain))["verdict"] == "drop"
    assert llama_c4.trial(baseline, write("paired", small_gain), confirm=6)["verdict"] == "again"
    stored = json.loads(file.read_text())["against"]
    assert stored[0] == against and ["factor" in entry["rule"] for entry in stored] == [True, True, True, False]
    with tried.opened(baseline.parent) as history:
        changes, risk = history.remaining()
        assert history.against[-1].rule.spent(changes) == pytest.approx(risk) and risk < 0.048


# --- kills, and two at once -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_written", [False, True])
def test_a_kill_changes_no_answer(is_written, baseline, write, monkeypatch):
    change, true_write = write("change", [3.405]), tried.write_json

    def killed(path: Path, value: object) -> None:
        if is_written:
            true_write(path, value)
        os.kill(os.getpid(), signal.SIGKILL)

    monkeypatch.setattr(tried, "write_json", killed)
    if (child := os.fork()) == 0:
        llama_c4.trial(baseline, change)
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
    monkeypatch.undo()
    assert (baseline.parent / tried.FILE).exists() == is_written
    assert llama_c4.trial(baseline, change)["verdict"] == "drop"
    assert len(remembered(baseline)) == 1


def test_several_at_once_all_count(baseline, write):
    changes = [write(f"change {number}", [3.41]) for number in range(6)]
    with ThreadPoolExecutor() as pool:
        found = list(pool.map(lambda change: llama_c4.trial(baseline, change), [*changes, *changes]))
    assert {one["verdict"] for one in found} == {"drop"} and max(one["changes"] for one in found) == 6
    assert {one["change"] for one in remembered(baseline)} == set(map(str, changes))


def test_a_stream_ends_after_100_changes(baseline, write, capsys):
    asked(capsys, baseline, write("first", [3.41]), code=12)
    file = baseline.parent / tried.FILE
    found = json.loads(file.read_text())
    others = [found["changes"][0] | {"losses": {f"run {number}": 3.41}} for number in range(99)]
    file.write_text(json.dumps(found | {"changes": [*found["changes"], *others]}))
    said = asked(capsys, baseline, write("last", [3.3]), code=2)
    assert "100 changes were tried, and the promise ends with them" in said and "move the file away" in said
    asked(capsys, baseline, baseline.parent / "first", code=12)
    file.unlink()
    asked(capsys, baseline, baseline.parent / "last", code=11)


def test_a_file_that_was_edited_is_told(baseline, write, capsys):
    for text in ("{", "{}", '{"against": [{}], "changes": []}'):
        (baseline.parent / tried.FILE).write_text(text)
        assert tried.FILE in asked(capsys, baseline, write("change", [3.3], first=50 + len(text)), code=2)


# --- runs that say nothing --------------------------------------------------------------------------------------------


def test_a_change_that_diverged_is_dropped(baseline, write, capsys, tmp_path):
    write_run(tmp_path / "wild", "wild-42", loss=always_nan)
    assert asked(capsys, baseline, tmp_path / "wild", code=12) == f"drop: {tmp_path / 'wild'} diverged\n"
    assert "| drop |" in asked(capsys, baseline, tmp_path / "wild", "--format", "markdown", code=12)
    assert "a run of the baseline diverged" in asked(capsys, tmp_path / "wild", baseline, code=2)


def test_a_run_that_was_stopped_is_continued(baseline, capsys, tmp_path):
    write_run(tmp_path / "change", "half", updates=60, state="interrupted", lr=0.002)
    said = asked(capsys, baseline, tmp_path / "change", code=11)
    assert "has too few finished runs (half: interrupted); judged after 1 more run" in said
    again = compose_config(re.search(r"\n  llama-c4 train (.*)\n", said)[1].split())
    assert (again.run.name, again.run.output_dir, again.optim.lr) == ("half", str(tmp_path / "change"), 0.002)
    assert not (tmp_path / tried.FILE).exists() or remembered(baseline) == []
    assert "no run of the baseline is finished; go on with" in asked(capsys, tmp_path / "change", baseline, code=2)


def test_runs_that_are_no_comparison_are_refused(baseline, write, capsys, tmp_path):
    change = write("change", [3.3])
    elsewhere = shutil.copytree(change, tmp_path / "deeper" / "change")
    assert "does not lie beside" in asked(capsys, baseline, elsewhere, code=2)
    assert "hold the same run" in asked(capsys, baseline, baseline, code=2)
    write_run(tmp_path / "other text", "one", words=("data.document_bytes=1000",))
    assert "other validation splits" in asked(capsys, baseline, tmp_path / "other text", code=2)
    shutil.copytree(change / "change-42", tmp_path / "two" / "a")
    shutil.copytree(baseline / "baseline-42", tmp_path / "two" / "b")
    assert "holds 2 recipes" in asked(capsys, baseline, tmp_path / "two", code=2)


def test_a_single_run_stands_for_its_recipe(baseline, write, capsys, tmp_path):
    alone = (write("change", [3.3]) / "change-42").rename(tmp_path / "alone")
    assert "move it into a folder of its own, and train 1 more seed there" in asked(capsys, baseline, alone, code=11)
