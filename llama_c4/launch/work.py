"""Work on trained models by jobs of a cluster: units that need nothing of one another, dealt out to a stage's jobs.

A unit is a call with plain arguments, so what it does knows nothing of jobs. Stages follow one another; the units of
the last one say what came out. Beside the files of `llama_c4.launch.stages`:

    FOLDER/stages/NAME/plan.json         the units of every job
    FOLDER/stages/NAME/results/0007.txt  what unit 7 of the stage said; where it is there, the unit is done
"""

from __future__ import annotations

import hashlib
import json
import sys
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from llama_c4.config.errors import ConfigError, TrainingError, UserError
from llama_c4.config.formatting import counted
from llama_c4.launch.clusters import cluster_named
from llama_c4.launch.job import function_named
from llama_c4.launch.monitor import follow, outcome
from llama_c4.launch.paths import SlotPlace, make_folders
from llama_c4.launch.settings.schema import LaunchConfig, warn_about_idle_gpus
from llama_c4.launch.stages import Stage
from llama_c4.runtime.atomic_io import make_folder, read_json, write_json, write_text
from llama_c4.runtime.stop_signals import ended_by_signals
from llama_c4.runtime.torch_import import importing_torch

CALL = "llama_c4.launch.work:do_units"


@dataclass(frozen=True, kw_only=True)
class Unit:
    """Attributes:
    label: Its name for people.
    call: `module:function`. It returns what is to be told, and may be called again after any end.
    arguments: Of the function, by their names; plain JSON values.
    reads: The state or export that it is about. If that changes, the unit is another one.
    """

    label: str
    call: str
    arguments: Mapping[str, Any]
    reads: Path

    @property
    def tree(self) -> dict[str, Any]:
        """Plain JSON values."""
        return asdict(self) | {"reads": [str(self.reads), self.reads.stat().st_mtime_ns]}


def run_work(work: Mapping[str, Sequence[Unit]], *, num_jobs: int, on: str, launch: LaunchConfig, outputs: Path) -> int:
    """Share units out over jobs and, unless these are to be left alone, wait and tell what came out.

    The folder of the jobs is named after the units, so the same command finds it again: it submits what did not end
    well, watches what still runs, and starts nothing twice.

    Args:
        work: Stage → its units. A stage begins when the one before has ended, well or not.
        num_jobs: Of the first stage, at most; each later one is a single job.
        outputs: Where the folder of the jobs is made.
    Returns:
        0, 1 where a unit failed, 75 where a job was stopped.
    Raises:
        ConfigError: The cluster would refuse such jobs.
        TrainingError: It did.
    """
    cluster, names = cluster_named(on), list(work)
    plans = {name: _dealt([u.tree for u in work[name]], num_jobs if name == names[0] else 1) for name in names}
    stages = [
        Stage(name=name, num_slots=len(plans[name]), call=CALL, after=tuple(names[:i][-1:]), resources=launch)
        for i, name in enumerate(names)
    ]
    warn_about_idle_gpus(launch)
    if refused := cluster.refusals(stages):
        raise ConfigError(*refused)
    digest = hashlib.sha256(json.dumps(plans).encode()).hexdigest()
    folder = outputs / "jobs" / f"{names[0]}-{on}-{digest[:8]}"
    for name, plan in plans.items():
        make_folders(folder, name)
        make_folder(_result(folder, name, 0).parent)
        write_json(SlotPlace(folder, name, 0).plan, {"runs": plan})
    pieces, jobs = counted(len(work[names[0]]), "piece"), counted(len(plans[names[0]]), "job")
    print(f"{names[0]}: {pieces} of work in {jobs}", flush=True)
    found = follow(folder, stages, on=on, cluster=cluster)
    code, failed = outcome(found)
    if found:
        places = [_result(folder, names[-1], number) for number in range(len(work[names[-1]]))]
        print(*(place.read_text() for place in places if place.exists()), sep="\n", flush=True)
    for status in failed:
        log = SlotPlace(folder, status.stage, status.slot).log
        where = f"; see {log}" if log.exists() else ""
        print(f"{status.stage} {status.slot}: {status.told}{where}", file=sys.stderr)
    return code


def do_units(folder: Path, stage: str, slot: int) -> None:
    """Do what is left of the units of a job. One that fails does not stop the others.

    Raises:
        TrainingError: With every unit that failed, and why.
        SystemExit: A signal stopped it.
    """
    faults = []
    for unit in read_json(SlotPlace(folder, stage, slot).plan)["runs"][slot]:
        place = _result(folder, stage, unit["number"])
        if place.exists():
            continue
        print(unit["label"], flush=True)
        try:
            with ended_by_signals():
                with importing_torch():
                    function = function_named(unit["call"])
                write_text(place, function(**unit["arguments"]))
        except (UserError, TrainingError) as error:
            faults.append(f"{unit['label']}: {error}")
        except Exception as error:
            traceback.print_exc()
            faults.append(f"{unit['label']}: {type(error).__name__}: {error}")
    if faults:
        raise TrainingError("\n".join(faults))


def _dealt(units: Sequence[Mapping[str, Any]], num_jobs: int) -> list[list[dict[str, Any]]]:
    """The units of each job, in their order, about equally many."""
    numbered = [{"number": number, **unit} for number, unit in enumerate(units)]
    jobs = min(num_jobs, len(units))
    bounds = [len(units) * job // jobs for job in range(jobs + 1)]
    return [numbered[first:end] for first, end in pairwise(bounds)]


def _result(folder: Path, stage: str, number: int) -> Path:
    return folder / "stages" / stage / "results" / f"{number:04d}.txt"
