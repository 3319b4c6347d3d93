"""On a partition that allocates whole nodes, the forecast has the real cost, and one job can train all runs."""

import re
import shlex
import signal
import sys
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.launch.local import LocalCluster
from llama_c4.launch.slurm.request import count_whole_node_gpus
from tests.checkout import ROOT
from tests.end_to_end.docs.pages import commands
from tests.launch.job_arrays import make_array, run, states, wait_until
from tests.launch.slots import GO, HALF, STEPS, rows
from tests.tuning.micro_study import list_arguments, read_losses, tune

# The mock returns all of this for every scontrol call.
SITE = """\
PartitionName=gpu Default=YES Nodes=n1 MaxTime=UNLIMITED OverSubscribe={sharing}
NodeName=n1 CPUTot=32 Gres=gpu:4
SelectType = select/{plugin}
"""


@pytest.mark.parametrize(
    ("sharing", "plugin", "resources", "expected"),
    [
        ("NO", "cons_tres", {}, 0),
        ("EXCLUSIVE", "cons_tres", {}, 4),
        ("EXCLUSIVE", "cons_tres", {"nodes": 2}, 8),
        # Since SLURM 26.05, a field of its own reports exclusive partitions.
        ("NO Exclusive=NODE", "cons_tres", {}, 4),
        ("NO Exclusive=TOPO", "cons_tres", {}, 4),
        ("NO Exclusive=USER", "cons_tres", {}, 0),
        ("NO Exclusive=NO", "cons_tres", {}, 0),
        ("NO", "linear", {}, 4),
        ("NO", "cons_tres", {"additional_parameters": {"exclusive": True}}, 4),
        ("NO", "cons_tres", {"additional_parameters": {"exclusive": "user"}}, 0),
    ],
)
def test_a_job_holds_every_gpu_of_a_whole_node(sharing, plugin, resources, expected, fake):
    fake.set_output("scontrol", SITE.format(sharing=sharing, plugin=plugin))
    assert count_whole_node_gpus(make_array("a", 1, "note", gpus=1, **resources).resources) == expected


@pytest.mark.slow
def test_the_cost_of_a_study_includes_the_idle_gpus(fake, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("llama_c4.launch.workload.Workload.rehearse", lambda workload: [])
    command = ["tune", "model=20m", "hydra/launcher=submitit_slurm", "hydra.launcher.gres=gpu:1", "--dry-run"]
    hours = {}
    for sharing in ("NO", "EXCLUSIVE"):
        fake.set_output("scontrol", SITE.format(sharing=sharing, plugin="cons_tres"))
        assert main([*command, "--rate", "5e4"]) == 0
        output = capsys.readouterr().out
        assert ("hydra/launcher=submitit_local" in output) == (sharing == "EXCLUSIVE")
        hours[sharing] = [float(number) for number in re.findall(r"(\d+) (?=(?:to \d+ )?GPU-hours)", output)]
    assert len(hours["NO"]) == 3  # the table's total, and the range
    assert hours["EXCLUSIVE"] == pytest.approx([4 * number for number in hours["NO"]], abs=2.5)  # both are rounded


@pytest.mark.slow
def test_in_a_slurm_job_the_local_launcher_stops_its_jobs_and_exits_after_them(tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "5")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    arrays = [make_array("a", 2, "steps", slots=1)]
    cluster = LocalCluster()

    def signal_halfway(statuses):
        wait_until(lambda: len(rows(tmp_path, "a", 0)) == HALF)
        assert callable(signal.getsignal(signal.SIGUSR2))  # or the signal would end the tests
        signal.raise_signal(signal.SIGUSR2)

    cluster.submit(tmp_path, arrays)
    try:
        with pytest.raises(SystemExit, match="75"):
            cluster.wait(tmp_path, arrays, observer=signal_halfway)
        assert states(cluster, tmp_path, arrays) == {"a": ["stopped", "pending"]}
    finally:
        (tmp_path / GO).touch()
    assert run(cluster, tmp_path, arrays) == {"a": ["succeeded"] * 2}
    assert rows(tmp_path, "a", 0) == [str(step) for step in range(STEPS)]


CALLBACK = """
import os, pathlib, signal, time

class WaitInFirstJob:
    def on_update_end(self, run):
        if pathlib.Path("first_job").read_text() == os.environ["SLURM_JOB_ID"]:
            pathlib.Path(f"waits-on-gpu-{os.environ['CUDA_VISIBLE_DEVICES']}").touch()
            while not signal.getsignal(signal.SIGTERM).__self__.requested:
                time.sleep(0.1)
"""


@pytest.mark.slow
@pytest.mark.slurm
@pytest.mark.release
@pytest.mark.timeout(900)
def test_the_documented_job_continues_a_study_across_its_time_limit(slurm, micro_cache, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("waiting.py").write_text(CALLBACK)
    search = ["--search", "optim.lr=0.02:0.08", "--no-speedup"]
    settings = ["hydra/launcher=submitit_local", "+callbacks.wait._target_=waiting.WaitInFirstJob"]
    study = [sys.executable, "-m", "llama_c4", *list_arguments(micro_cache, "paper", *settings, *search)]
    page = ROOT / "docs/appendix/methods.md"
    (documented,) = [line for line in commands(page, "no-run") if line.startswith("sbatch")]
    *sbatch, script = shlex.split(documented.replace("gpu:4", "gpu:2"))
    script = script.partition("llama-c4")[0] + shlex.join(study)

    def submit():
        process = slurm.run(*sbatch, script, "--parsable", "--partition=whole")
        assert process.returncode == 0, process.stderr
        return process.stdout.strip()

    with slurm.drained():
        first = submit()
        second = submit()
        Path("first_job").write_text(first)
    wait_until(lambda: len(list(tmp_path.glob("waits-on-gpu-*"))) == 2)
    slurm.change("update", f"jobid={first}", "timelimit=3")  # SLURM may signal a minute earlier than requested
    wait_until(lambda: not slurm.run("squeue", "--noheader").stdout, seconds=600)

    for job, exit_code in ((first, 75), (second, 0)):
        assert f"ExitCode={exit_code}:0" in slurm.run("scontrol", "show", "job", job).stdout
    logs = [path.read_text() for path in Path("paper").glob("*/*/*/run.log")]
    assert sum("SIGTERM" in log for log in logs) == 2
    assert tune(micro_cache, tmp_path / "undisturbed", *search) == 0
    assert read_losses(tmp_path / "paper") == read_losses(tmp_path / "undisturbed")


@pytest.mark.slow
@pytest.mark.slurm
def test_slurm_reports_a_partition_with_whole_nodes(slurm):
    for partition, expected in (("whole", 2), ("main", 0)):
        assert count_whole_node_gpus(make_array("a", 1, "note", gpus=1, partition=partition).resources) == expected
