"""Rehearse the documented sweep, campaign and study on SLURM at full size, and report what they ask of the cluster.

    python scripts/rehearse_cluster.py FOLDER [hydra.launcher.KEY=VALUE ...]

The commands, the planning and the jobs are real, and go to the cluster that `sbatch` reaches. Each job ends within
seconds, because a formula replaces its training and a sparse file its checkpoints. The token cache is not checked.
`python -m tests.launch.slurm.cluster up` starts a cluster on this machine, whose partition `strict` has site rules.
"""

import argparse
import contextlib
import math
import random
import re
import runpy
import shlex
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

from llama_c4.commands.main import main as run_command
from llama_c4.config.formatting import align_columns, format_memory
from llama_c4.config.identity import recipe_identity, run_folder
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import to_yaml
from llama_c4.launch.job_folder import find_job_folders
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.slurm.job_states import query_queue
from llama_c4.launch.tasks import measure_size
from llama_c4.run.checks.disk_space import estimate_disk_bytes
from llama_c4.runtime.atomic_io import append_json_line, write_json

ROOT = Path(__file__).resolve().parents[1]
ON_SLURM = ["hydra/launcher=submitit_slurm", "hydra.launcher.gres=gpu:1"]
SEED_SD = 0.0035  # tiny-llm at 20M


@dataclass(frozen=True)
class QueueUse:
    """What a job folder has asked of SLURM, according to SLURM's accounting.

    Attributes:
        num_waits: The most queue waits in series: the longest chain of dependent arrays in which jobs have started.
        requests: The distinct time limits and resources of the jobs that have started.
    """

    num_submitted: int
    num_started: int
    num_waits: int
    requests: list[str]


def read_command(page: str, text: str) -> list[str]:
    """Return the `llama-c4` arguments of a page's only command that contains a text. `train.py` becomes `train`."""
    joined = (ROOT / page).read_text().replace("\\\n", " ")
    commands = re.findall(r"^(?:llama-c4|python train\.py) .*$", joined, re.MULTILINE)
    (command,) = [command for command in commands if text in command]
    arguments = shlex.split(command, comments=True)[1:]
    if arguments[0] == "train.py":
        arguments[0] = "train"
    return arguments


def read_cluster_commands() -> dict[str, list[str]]:
    """Return `train`, `campaign` and `tune` → the documented arguments that submit it to SLURM."""
    return {
        "train": [*read_command("README.md", " -m "), *ON_SLURM],
        "campaign": read_command("README.md", "campaign_20m_50m_90m"),
        "tune": read_command("docs/tuning.md", "model=20m,50m,90m recipe=published,modern"),
    }


def wait_for_jobs(folder: Path) -> None:
    """Block until no job of a job folder is in the queue."""
    while any(row.is_live for row in query_queue(read_manifest(folder))):
        time.sleep(1)


def measure_queue_use(folder: Path) -> QueueUse:
    """Read a job folder's use of the queue, once its jobs have ended."""
    submissions = [submission for submission in read_manifest(folder) if submission.job is not None]
    job_ids = ",".join(str(submission.job) for submission in submissions)
    columns = "--format=JobName%200,NodeList,Timelimit,ReqTRES%200"
    command = ["sacct", "--noheader", "--parsable2", "--allocations", f"--jobs={job_ids}", columns]
    accounting = subprocess.run(command, capture_output=True, text=True, check=True).stdout

    started_names = []
    requests = []
    for line in accounting.splitlines():
        name, nodes, time_limit, resources = line.split("|")
        if nodes != "None assigned":
            started_names.append(name)
            requests.append(f"time={time_limit},{resources}")

    waits: dict[str, int] = {}  # array → the queue waits in series up to its end
    for submission in submissions:
        array = submission.array
        earlier_waits = max((waits.get(name, 0) for name in array.after), default=0)
        own_waits = 1 if submission.name in started_names else 0
        waits[array.name] = max(waits.get(array.name, 0), earlier_waits + own_waits)
    return QueueUse(
        num_submitted=sum(len(submission.indices) for submission in submissions),
        num_started=len(started_names),
        num_waits=max(waits.values()),
        requests=list(dict.fromkeys(requests)),
    )


def train_by_formula(config: RunConfig, *, in_sweep: bool) -> int:
    """Write a finished run's folder. The invented loss is a parabola in ln(lr), whose minimum falls with the size."""
    tokens, parameters = measure_size(config)
    optim: Any = config.optim
    relative_size = parameters / 20e6
    best_rate = (0.004 if optim.name == "adamw" else 0.012) * relative_size**-0.5
    identity = recipe_identity(config)
    loss = 1.7 + 1.0 * relative_size**-0.2 + 0.9 * (tokens / 400e6) ** -0.2
    loss += 0.03 * math.log(optim.lr / best_rate) ** 2
    loss += random.Random(identity).gauss(0, SEED_SD)

    run_dir = run_folder(config)
    run_dir.mkdir(parents=True, exist_ok=True)
    (run_dir / "config.yaml").write_text(to_yaml(config))
    with (run_dir / "final.pt").open("wb") as checkpoint:
        checkpoint.truncate(estimate_disk_bytes(config))
    progress = {"update": 1, "targets": tokens, "total_targets": tokens}
    append_json_line(run_dir / "metrics.jsonl", {"kind": "validation", "scope": "subset", "loss": loss, **progress})
    result = {"status": "finished", "loss": loss, "recipe_identity": identity, "num_parameters": parameters}
    write_json(run_dir / "result.json", result | progress)
    write_json(run_dir / "status.json", {"state": "finished", "run_id": identity, **progress})
    return 0


def accept_runs(runs: Sequence[object], states: Sequence[object]) -> tuple[list[None], list[str]]:
    """Replace the checks of the runs, which need the token cache."""
    return [None] * len(runs), []


def rehearse(arguments: Sequence[str], folder: Path) -> list[str]:
    """Run one command in a new working directory until its jobs have ended, and return its row of the table."""
    folder.mkdir(parents=True)
    job_python = shlex.join([sys.executable, str(Path(__file__).resolve())])
    with contextlib.chdir(folder), mock.patch("llama_c4.launch.workload.check_runs", accept_runs):
        exit_code = run_command([*arguments, f'hydra.launcher.python="{job_python}"'])
    if exit_code:
        raise SystemExit(exit_code)
    (job_folder,) = find_job_folders(folder)
    wait_for_jobs(job_folder)

    use = measure_queue_use(job_folder)
    files = [path for path in folder.rglob("*") if path.is_file()]
    num_runs = sum(path.name == "result.json" for path in files)
    disk_bytes = sum(path.stat().st_size for path in files)
    counts = [num_runs, use.num_submitted, use.num_started, use.num_waits]
    has_report = "yes" if (job_folder / "report.html").exists() else "no"
    return [arguments[0], *map(str, counts), format_memory(disk_bytes), has_report, "; ".join(use.requests)]


def main() -> None:
    # A job starts this script in place of the interpreter, with `-u [COPY OF THE PACKAGE -u] -m MODULE ARGUMENTS`.
    if sys.argv[1:2] == ["-u"]:
        del sys.argv[: sys.argv.index("-m") + 1]
        with mock.patch("llama_c4.launch.entry.import_run_training", lambda: train_by_formula):
            runpy.run_module(sys.argv[0], run_name="__main__")
        return
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="a new folder for the outputs")
    parser.add_argument("overrides", nargs="*", help="your site's launcher settings")
    args = parser.parse_args()
    rows = [["command", "runs", "submitted", "started", "waits in series", "disk", "report", "requests"]]
    for name, arguments in read_cluster_commands().items():
        rows.append(rehearse([*arguments, *args.overrides], args.folder.resolve() / name))
    print(align_columns(rows))


if __name__ == "__main__":
    main()
