"""Plan which WSD runs of a sweep start from the trunk of a shorter run (see run/trunk_rules.py).

The plan only orders jobs and forecasts their cost. Each run looks for a trunk when it starts, so its result is the same
in any order, and if a shorter run fails.
"""

import os
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import format_compact, format_count
from llama_c4.config.identity import run_folder
from llama_c4.config.schema import RunConfig
from llama_c4.config.world import read_rank_info
from llama_c4.launch.job_arrays import load_cluster
from llama_c4.launch.job_order import JobRef
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.sweeps.submitted_runs import list_sweep_folders, read_planned_runs
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.state import inspect_run
from llama_c4.run.sweep import Job
from llama_c4.run.trunk_rules import (
    Trunk,
    describe_trunk,
    find_mismatch,
    find_obstacle,
    find_skipped_checkpoint,
    keeps_trunk,
    list_trunks,
    parse_trunk,
    shares_trunks,
)
from llama_c4.runtime.file_lookup import exists
from llama_c4.storage.checkpoint.paths import TRUNK_FILE


@dataclass(frozen=True)
class TrunkSource:
    """A trunk that a run could start from.

    Attributes:
        folder: The folder of the run that trains the trunk.
        job: That run's index among the planned runs, its job in another sweep, or None if the trunk is already saved.
    """

    trunk: Trunk
    folder: Path
    job: int | JobRef | None = None


@dataclass
class TrunkPlan:
    """The trunk sharing of a list of runs.

    Attributes:
        total_targets: The sum of the runs' budgets.
        shared_targets: The part of it that comes from trunks, and is not trained.
        sources: Index of a run → the trunk that it starts from.
        reasons: Reason why a WSD run keeps or uses no trunk → number of runs.
    """

    num_runs: int
    total_targets: int
    shared_targets: int = 0
    sources: dict[int, TrunkSource] = field(default_factory=dict)
    reasons: Counter[str] = field(default_factory=Counter)

    @property
    def trained_targets(self) -> int:
        return self.total_targets - self.shared_targets

    def describe(self) -> list[str]:
        """Format the saving, and the reasons why runs do not share a trunk."""
        lines = [f"no WSD trunk sharing for {format_count(n, 'run')}: {reason}" for reason, n in self.reasons.items()]
        saving = (
            f"WSD trunks: {len(self.sources)} of {format_count(self.num_runs, 'run')} can start from a shorter run, "
            f"which leaves {format_compact(self.trained_targets)} of {format_compact(self.total_targets)} tokens "
            f"({self.trained_targets / max(1, self.total_targets):.1%}) to train"
        )
        return [saving, *lines] if self.sources else lines


def plan_trunks(configs: Sequence[RunConfig], *, queued: Sequence[TrunkSource] = ()) -> TrunkPlan:
    """Choose the longest trunk for each run that has not started, among the saved, queued and planned trunks."""
    plan = TrunkPlan(len(configs), sum(build_run_plan(config).total_targets for config in configs))
    states = {i: inspect_run(config, in_sweep=True) for i, config in enumerate(configs) if shares_trunks(config)}
    trunks = {}
    for index, state in states.items():
        if state.has_ended:
            continue
        if obstacle := find_obstacle(state.config):
            plan.reasons[obstacle] += 1
        if trunk := describe_trunk(state.config):
            trunks[index] = trunk
    folders = {index: run_folder(configs[index]).resolve() for index in trunks}

    saved = _list_saved_trunks({folder.parent for folder in folders.values()})
    planned = [TrunkSource(trunk, folders[index], index) for index, trunk in trunks.items()]
    candidates: dict[tuple[Path, str], list[TrunkSource]] = defaultdict(list)  # by output directory and recipe
    for source in (*saved, *queued, *planned):
        candidates[source.folder.parent, source.trunk.recipe].append(source)

    for index, run_trunk in trunks.items():
        if states[index].resumes:
            continue
        config = configs[index]
        related = candidates[folders[index].parent, run_trunk.recipe]
        shorter = [source for source in related if source.trunk.precedes(run_trunk)]
        chosen, reason = _choose_source(shorter, run_trunk, config, configs)
        if chosen is not None:
            plan.sources[index] = chosen
            plan.shared_targets += chosen.trunk.sequences * config.model.context_length
        elif reason:
            plan.reasons[reason] += 1
    return plan


def _list_saved_trunks(output_dirs: set[Path]) -> list[TrunkSource]:
    saved = []
    for output_dir in output_dirs:
        for folder, trunk in list_trunks(output_dir).items():
            if exists(folder / TRUNK_FILE) and os.access(folder / TRUNK_FILE, os.R_OK):
                saved.append(TrunkSource(trunk, folder))
    return saved


def _choose_source(
    sources: Sequence[TrunkSource], run_trunk: Trunk, config: RunConfig, planned_configs: Sequence[RunConfig]
) -> tuple[TrunkSource | None, str]:
    """Return the longest trunk that a run can start from, or else None and why the last one tried is unusable."""
    reason = ""
    for source in sorted(sources, key=lambda source: -source.trunk.update):  # stable, so a saved trunk wins a tie
        if isinstance(source.job, int) and not keeps_trunk(planned_configs[source.job]):
            reason = "training.checkpoint_policy=none keeps no trunk"
            continue
        mismatch = find_mismatch(source.trunk, run_trunk, config) or find_skipped_checkpoint(source.trunk, config)
        if not mismatch:
            return source, ""
        reason = f"a shorter run's trunk cannot be used, because {mismatch}"
    return None, reason


def find_queued_trunks(jobs: Sequence[Job], *, launcher: str) -> list[TrunkSource]:
    """Find the trunks of these jobs' recipes that queued or running jobs of `launcher` will save.

    Raises:
        SchedulerError: SLURM did not respond.
    """
    job_trunks = [describe_trunk(job.config) for job in jobs]
    recipes = {trunk.recipe for trunk in job_trunks if trunk}
    if not recipes:
        return []

    sources = []
    for folder in list_sweep_folders(jobs):
        with suppress(CheckpointError):  # `find_submitted` reports a corrupt folder
            submissions = read_manifest(folder)
            runs = read_planned_runs(folder)
            trunks = {index: parse_trunk(run.get("trunk")) for index, run in enumerate(runs)}
            related = {index: trunk for index, trunk in trunks.items() if trunk and trunk.recipe in recipes}
            if not related or not submissions or submissions[-1].launcher != launcher:
                continue
            latest = submissions[-1]
            active = load_cluster(launcher).find_active(folder, latest.array)
            for index in sorted(related.keys() & active):
                trunk_folder = Path(latest.cwd, runs[index]["run"]).resolve()
                sources.append(TrunkSource(related[index], trunk_folder, JobRef(folder.resolve(), index)))
    return sources


def order_in_waves(jobs: Sequence[Job], plan: TrunkPlan) -> list[list[Job]]:
    """Group jobs by budget, smallest first, if any job starts from another's trunk. Otherwise return one group."""
    is_ordered = any(isinstance(source.job, int) for source in plan.sources.values())
    if read_rank_info().size > 1:  # all ranks need the same order, but the plan depends on the files that each sees
        is_ordered = any(shares_trunks(job.config) for job in jobs)
    if not is_ordered:
        return [list(jobs)]
    waves: dict[int, list[Job]] = defaultdict(list)
    for job in jobs:
        waves[build_run_plan(job.config).total_targets].append(job)
    return [waves[budget] for budget in sorted(waves)]
