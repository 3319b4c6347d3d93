"""Commands and `llama_c4.tune` report a study by its runs, and not by its jobs."""

import re
import sys
from pathlib import Path

import pytest
import torch

import llama_c4
from llama_c4.commands.main import main
from llama_c4.commands.status_progress import read_progress
from llama_c4.config.errors import StoppedError
from llama_c4.launch.debug import DebugCluster
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.paths import jobs_folder
from llama_c4.runtime.folder_lock import try_lock
from llama_c4.storage.metrics.console import build_display
from tests.tuning.micro_study import read_arrays
from tests.tuning.study_folder import read_rows

pytestmark = pytest.mark.slow

OPTIONS = {"folder": "study", "search": "optim.lr=0.005:0.04", "speedup": False}


def list_run_lines(output):
    return re.findall(r"^run (\d+) of (?:at least )?(\d+): (.*)$", output, re.MULTILINE)


def test_function_reports_each_run_once_raises_errors_resumes_and_grows(lab, capsys):
    lab.fails = lambda config: config.runtime.seed == 2
    with pytest.raises(llama_c4.TrainingError, match=r"baseline at 3.6k, optim.lr=0.01, seed 2: failed: out of"):
        llama_c4.tune(*lab.base, **OPTIONS)
    output = capsys.readouterr().out
    assert [(int(number), int(total)) for number, total, _ in list_run_lines(output)] == [(n, 5) for n in range(1, 6)]
    assert "job" not in output and "@" not in output

    lab.fails = lambda config: not torch.is_grad_enabled()
    with torch.no_grad():
        assert llama_c4.tune(folder="study") == Path("study")
    ((number, total, description),) = list_run_lines(capsys.readouterr().out)
    assert (number, total) == ("5", "5") and "seed 2: loss " in description

    with pytest.raises(llama_c4.UserError, match="remove --predict"):
        llama_c4.tune(folder="study", predict=True)
    llama_c4.tune(folder="study", arm="sgd=optim=sgd")
    assert [config.optim.name for config in lab.trained].count("adamw") == 5
    assert len(list_run_lines(capsys.readouterr().out)) == len(lab.trained) - 5


def test_stopped_study_raises_and_watching_it_lists_the_remaining_runs(lab, monkeypatch, capsys):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.tuning.jobs.train_slot", lambda *job: 75 if lab.trained else lab.train(*job))
        with pytest.raises(StoppedError):
            llama_c4.tune(*lab.base, **OPTIONS)
    folder = Path("study")
    DebugCluster().submit(folder, read_arrays(folder))
    lock = try_lock(jobs_folder(folder))

    def finish(seconds):
        lock.release()
        DebugCluster().wait(folder, read_arrays(folder), observer=lambda statuses: None)

    monkeypatch.setattr("llama_c4.commands.status_progress.time.sleep", finish)
    monkeypatch.setattr("llama_c4.commands.status_progress.estimate_seconds_left", lambda *_, num_parallel: 30.0)
    capsys.readouterr()
    assert main(["status", "study", "--watch"]) == 0
    output = capsys.readouterr().out
    assert output.startswith("1 of at least 5 runs done, 4 queued")
    assert "; at least 30" in output.splitlines()[0]
    assert "best" not in output.splitlines()[0]  # only a tuning run has ended
    assert [number for number, _, _ in list_run_lines(output)] == ["2", "3", "4", "5"]
    (row,) = read_rows()
    assert output.splitlines()[-1].startswith(f"5 of 5 runs done; best at 3.6k: {row['loss']:.4f} (baseline")


def test_status_gives_the_reason_of_slurm_and_calls_no_job_failed_while_squeue_is_silent(lab, fake, capsys):
    assert lab.start("hydra/launcher=submitit_slurm", "--no-speedup") == 0
    rows = []
    for number, submission in enumerate(read_manifest(Path("study"))):
        reason = "Dependency" if number else "QOSGrpGRESMinutes"
        rows += [f"{submission.format_job_id(i)}|PENDING|{reason}|{submission.name}\n" for i in submission.indices]
    fake.set_output("squeue", "".join(rows))
    for folder in ("study", "."):
        assert "QOSGrpGRESMinutes, Dependency" in read_progress(Path(folder)).format()

    for accounting in ("", "1_0|RUNNING\n1_1|PENDING\n"):
        fake.fails("squeue", *["Socket timed out"] * 9)
        fake.set_output("sacct", accounting)
        capsys.readouterr()
        assert main(["status", "study"]) == 0
        output = capsys.readouterr().out
        assert "3 unknown; squeue" in output
        assert "failed" not in output

    # After scancel on a cluster without accounting, SLURM soon forgets the jobs.
    fake.fails("squeue")
    fake.set_output("squeue", "")
    fake.set_output("sacct", "")
    assert main(["status", "study"]) == 0
    output = capsys.readouterr().out
    assert "cancelled or killed" in output
    assert "failed" not in output


def test_warnings_name_their_run_and_those_before_training_appear_once_per_arm(lab, monkeypatch, capsys):
    def train(*job):
        display = build_display("auto", stream=sys.stdout, plan=None)
        display.message("warning: long warmup")
        display.advance(1, 128)
        display.message("warning: worker 3 diverged")
        return lab.train(*job)

    monkeypatch.setattr("llama_c4.tuning.jobs.train_slot", train)
    llama_c4.tune(*lab.base, "optim=adamw,sgd", **OPTIONS)
    errors = capsys.readouterr().err
    assert sorted(re.findall(r"\[(\w+) at .*] warning: long warmup", errors)) == ["adamw", "sgd"]
    labels = re.findall(r"\[(.*)] warning: worker 3", errors)
    assert len(labels) == len(lab.trained)
    assert "adamw at 3.6k, optim.lr=0.01, seed 2" in labels


def test_jobs_in_other_processes_reject_a_class_of_a_notebook(lab, monkeypatch):
    monkeypatch.setattr(sys.modules["__main__"], "Mine", torch.optim.AdamW, raising=False)
    overrides = ["optim._target_=__main__.Mine", "optim.weight_decay=0", "hydra/launcher=submitit_local"]
    with pytest.raises(llama_c4.UserError, match=r"__main__\.Mine: .* hydra/launcher=debug"):
        llama_c4.tune(*lab.base, *overrides, **OPTIONS)
    assert not Path("study").exists()


def test_a_study_manages_a_sweep_in_its_folder(lab, fake, capsys):
    folder = llama_c4.tune(*lab.base, **OPTIONS)
    sweep = ["runtime.seed=98,99", "run.output_dir=study/extra", "hydra/launcher=slurm", "hydra.launcher.detach=true"]
    assert main(["train", "-m", *lab.base, *sweep]) == 0
    (job_folder,) = folder.glob("extra/sweeps/*")
    (submission,) = read_manifest(job_folder)
    fake.set_output("squeue", f"1_0|RUNNING|None|{submission.name}\n1_1|PENDING|Priority|{submission.name}\n")
    assert read_progress(folder).format_counts() == "5 of 7 runs done, 1 running, 1 queued"
    assert main(["cancel", "study"]) == 0 and fake.calls("scancel")

    fake.set_output("squeue", "")
    assert main(["resume", "study"]) == 0
    assert len(read_manifest(job_folder)) == 2
