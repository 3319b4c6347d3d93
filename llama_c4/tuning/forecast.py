"""Describe what a command would do to a study: what it reuses, what it trains, and what that costs."""

import shlex
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path

from llama_c4.config.formatting import format_count
from llama_c4.launch.campaign.driver import has_other_tokens
from llama_c4.launch.job_arrays import JobArray
from llama_c4.launch.sweeps.cost_forecast import Forecast, format_forecast
from llama_c4.launch.workload import Workload
from llama_c4.results.runs.run_summary import read_run
from llama_c4.run.checks.llama_patches import check_llama_patches
from llama_c4.run.checks.optimizer_findings import examine_run
from llama_c4.run.code_changes import collect_code
from llama_c4.run.state import RunState, accepts_missing_outputs, list_output_errors
from llama_c4.run.sweep import Job
from llama_c4.runtime.user_code.main_module import MAIN
from llama_c4.tuning.arm_settings import is_class_default
from llama_c4.tuning.changes.growth import NEW_FOLDER_HINT
from llama_c4.tuning.changes.reuse import plan_reuse
from llama_c4.tuning.configure import ConfiguredStudy
from llama_c4.tuning.cost_range import format_run_range, format_time_range
from llama_c4.tuning.ladder_settings import describe_ladder_settings, list_equalizing_arguments, list_ladder_settings
from llama_c4.tuning.ledger import Ledger, derive_plan, read_ledger, recover_runs
from llama_c4.tuning.planner import ROLES, Remaining, Tuning, list_remaining
from llama_c4.tuning.progress import PURPOSES
from llama_c4.tuning.request import DEFAULT_ARM
from llama_c4.tuning.rounds import REPORT_CALL, TRAIN_CALL, read_stage_resources
from llama_c4.tuning.size_names import name_stage
from llama_c4.tuning.storage import ComposedStudy, format_corrections
from llama_c4.tuning.templates import LONG_CHANGE, name_group
from llama_c4.tuning.validation_check import list_changed_validation_errors, list_validation_errors

_UNEQUAL_SEARCHES = "note: the arms search different numbers of settings, which favors those with more."


class Preview:
    """The effect of a command on a study. Nothing is written.

    Attributes:
        reuse: What happens to the existing runs.
        remaining: The work that is left, if the runs that train again keep their results.
    """

    def __init__(self, configured: ConfiguredStudy, code_change: str = "refuse", *, is_resumed: bool = False) -> None:
        self._configured = configured
        self._code_change = code_change
        study = configured.study
        self._needs_outputs = not is_resumed and not accepts_missing_outputs(study.tuning.definition.overrides)
        ledger = Ledger(study.folder)
        counted: set[str] = set()
        if configured.stored is not None:
            ledger = read_ledger(configured.stored)
            old_plan = derive_plan(configured.stored, ledger, with_retried=True)
            counted = {ledger.names[key] for key in old_plan.runs if key not in old_plan.next_runs}
            ledger.restrict(configured.keeps_run)
            recover_runs(study, ledger)
        derive_plan(study, ledger, with_retried=True)  # finds the folders that the user has copied into the study
        self.reuse = plan_reuse(configured, ledger, code_change, needs_observers=not is_resumed)
        self.reuse.apply(ledger)

        plan = derive_plan(study, ledger, with_retried=True)
        planned = {ledger.names[key] for key in plan.runs}
        plan.next_runs += [key for key in plan.runs if ledger.names[key] in ledger.retried]
        self.remaining = list_remaining(study.tuning, plan)
        self._reused = planned - {ledger.names[key] for key in plan.next_runs}
        self._superseded = (counted - planned) | (counted & set(self.reuse.outdated))
        self._deleted = [name for name in planned if ledger.is_deleted(name)]
        self._ledger = ledger
        self._plan = plan

    def describe_workload(self, outputs: Path) -> Workload:
        """Describe the longest possible rest of the study. Each arm's start stands in for its runs."""
        study = self._configured.study
        launcher = self._configured.launcher
        runs: dict[str, list[Job]] = {
            name_group(stage, role): [] for stage, role in product(study.tuning.stages, ROLES)
        }
        max_runs = dict.fromkeys(runs, 0)
        stages = {}
        hydra_settings: dict[str, list[str]] = {group: [] for group in runs}
        for work in self.remaining:
            template = study.templates[work.stage, work.arm]
            changes = [LONG_CHANGE] if work.role == "long" else []
            config = template.build_config(changes, study.folder)  # no run has this folder, so it counts as new
            job = Job(0, template.list_overrides(changes), work.arm, config)
            group = name_group(work.stage, work.role)
            runs[group].append(job)
            max_runs[group] += sum(work.round_sizes)
            stages[group] = work.stage
            hydra_settings[group].append(template.hydra_settings)
        arrays = []
        for group, stage in stages.items():
            resources = read_stage_resources(study.tuning, launcher, stage)
            arrays.append(JobArray(name=group, num_jobs=max_runs[group], call=TRAIN_CALL, resources=resources))
        if arrays and study.tuning.definition.select_resources:
            resources = read_stage_resources(study.tuning, launcher, None)
            arrays.append(JobArray(name="@report", num_jobs=1, call=REPORT_CALL, resources=resources))
        labels = {group: name_stage(study, stage) for group, stage in stages.items()}
        return Workload(
            runs=runs,
            max_runs=max_runs,
            labels=labels,
            outputs=outputs,
            launcher=launcher if arrays else None,
            arrays=arrays,
            job_folder=study.folder,
            list_hydra_settings=lambda group: hydra_settings[group],
        )

    def list_errors(self) -> list[str]:
        """List the reasons why new runs cannot train, or cannot be compared with the existing ones."""
        errors = [*self.reuse.list_errors(), *self._list_unimportable_classes(), *self._examine_changed_arms()]
        if self._needs_outputs:
            errors += list_output_errors(self.reuse.states, retrain_hint=NEW_FOLDER_HINT, grows=True)
        if not self.remaining:
            return errors
        errors += list_validation_errors(self._configured.study, self.remaining)
        first_by_cache: dict[str, RunState] = {}
        for state in self.reuse.states:
            if state.has_ended and Path(state.config.data.cache_dir).exists():  # the workload reports a missing cache
                first_by_cache.setdefault(state.config.data.cache_dir, state)
        for cache_dir, state in first_by_cache.items():
            if has_other_tokens(state.config, read_run(state.folder)):
                errors.append(
                    f"data.cache_dir={cache_dir}: expected the token cache that {state.folder} was trained on, or a "
                    f"copy or extension of it. Restore that cache, or {NEW_FOLDER_HINT}."
                )
        stages = {work.stage for work in self.remaining}
        reused = [key for key in self._plan.runs if key.stage in stages and self._ledger.names[key] in self._reused]
        return errors or list_changed_validation_errors(self._configured.study, self._ledger, reused)

    def _examine_changed_arms(self) -> list[str]:
        """Test the optimizers of the stored arms that start again, or that would lose `run.accept_unscheduled`."""
        configured = self._configured
        if configured.stored is None:
            return []
        restarted = set(self.reuse.restarted_arms)
        restarted.update(change.arm for change in configured.new_corrections if change.kind == "recipe")

        errors = []
        for (stage, arm), old in configured.stored.templates.items():
            template = configured.study.templates.get((stage, arm))
            if template is None:
                continue
            is_revoked = old.start.run.accept_unscheduled and not template.start.run.accept_unscheduled
            if arm in restarted or is_revoked:
                findings = examine_run(template.start, configured.study.folder)
                errors += [f"arm {arm}: {error}" for error in findings.errors]
        return list(dict.fromkeys(errors))

    def _list_unimportable_classes(self) -> list[str]:
        launcher = self._configured.launcher
        if launcher == "debug":
            return []
        templates = self._configured.study.templates
        code = collect_code(templates[work.stage, work.arm].start for work in self.remaining)
        return [
            f"_target_={snapshot.target}: the jobs of the {launcher} launcher cannot import what a notebook or script "
            "defines. Move it into a module, or train in this process with hydra/launcher=debug."
            for snapshot in code
            if snapshot.target.startswith(f"{MAIN}.")
        ]

    def check_patches(self) -> None:
        """Raise ConfigError if the runs would train in this process, and one arm's patch would change the others."""
        if self._configured.launcher != "debug":
            return
        for work in self.remaining:
            check_llama_patches(self._configured.study.templates[work.stage, work.arm].start)

    def list_warnings(self) -> list[str]:
        warnings = []
        for arm in self.reuse.edited_arms:
            if arm not in self.reuse.arms:
                warnings.append(f"the code of {arm} has changed. Its finished runs stay as they are.")
        if self._has_nothing_to_restart():
            warnings.append(
                "run.code_change=restart: found no edit in the recorded code or the recipes of these arms. To train an "
                "arm again anyway, delete its run folders."
            )
        if self._deleted:
            warnings.append(
                f"{format_count(len(self._deleted), 'deleted run')} will train again. `llama-c4 report` needs none of "
                "them. To free disk space without that, delete only the *.pt files."
            )
        return warnings

    def _has_nothing_to_restart(self) -> bool:
        """Check for a restart without effect."""
        if self._code_change != "restart" or self._configured.stored is None:
            return False
        return not (self.reuse.outdated or self._configured.new_corrections)

    def format_table(self, forecasts: Sequence[Forecast]) -> str:
        """Format the forecasts of `describe_workload` by the size and the purpose of their runs."""
        work_by_group = {name_group(work.stage, work.role): work for work in self.remaining}
        named = []
        for forecast in forecasts:
            work = work_by_group[forecast.stage]
            size = name_stage(self._configured.study, work.stage)
            named.append(replace(forecast, stage=size, purpose=PURPOSES[work.role]))
        return format_forecast(named, first_columns=("size", "most runs"))

    def describe(self, forecasts: Sequence[Forecast]) -> list[str]:
        """Format what the arms search and vary, what is reused, and the range of the remaining cost."""
        study = self._configured.study
        lines = _describe_arms(study, {work.arm for work in self.remaining})
        if self.remaining:
            lines += _describe_ladder(study)
        lines += self._describe_reuse()
        if self.remaining:
            lines += _describe_cost(study, self.remaining, forecasts)
        return lines

    def summarize(self) -> list[str]:
        """Format where the new arms start, what may make the comparison unfair, and what is reused."""
        study = self._configured.study
        stored = self._configured.stored
        old_arms = stored.tuning.definition.arms if stored else {}
        lines = []
        for arm in study.tuning.definition.arms:
            if arm not in old_arms:
                lines += _summarize_arm(study, arm)
        if self.remaining and _has_unequal_searches(study.tuning):
            lines.append(_UNEQUAL_SEARCHES)
        if self.remaining and (settings := list_ladder_settings(study)):
            keys = dict.fromkeys(setting.key for setting in settings)
            lines.append(f"note: the sizes also differ in {', '.join(keys)}")
        return [*lines, *self._describe_reuse()]

    def describe_training(self, forecasts: Sequence[Forecast]) -> str:
        """Format the range of the cost or, once the searches are complete, the number of runs. Add any known time."""
        study = self._configured.study
        if any(self._plan.is_searching(work.stage, work.arm) for work in self.remaining):
            text = f"cost: {_describe_run_range(study, self.remaining)}"
        else:
            num_runs = len({self._ledger.names[key] for key in self._plan.next_runs})
            text = f"training {format_count(num_runs, 'run')}"
        time_range = _describe_time_range(study.tuning, self.remaining, forecasts)
        if not time_range:
            return text
        hardware = " on a GH200" if any(forecast.is_published for forecast in forecasts) else ""
        return f"{text} ({time_range}{hardware})"

    def _describe_reuse(self) -> list[str]:
        """Format what a command takes from the stored study, and what it changes."""
        study = self._configured.study
        stored = self._configured.stored
        lines = list(self._configured.notes)
        if stored is not None:
            lines += [f"changes {line}" for line in format_corrections(self._configured.new_corrections)]
            lines.append(f"reuses: {format_count(len(self._reused), 'run')}")
            for name, stage in stored.tuning.stages.items():
                confidence = study.tuning.stages[name].confidence
                if confidence != stage.confidence:
                    size = name_stage(study, name)
                    lines.append(
                        f"note: {size} gets more seeds after its result is known, so its CIs become {confidence:.0%}"
                    )
        if self.reuse.restarted_arms:
            lines.append(f"restarts: {', '.join(self.reuse.restarted_arms)}, whose code has changed")
        if self._superseded:
            lines.append(f"supersedes: {format_count(len(self._superseded), 'run')}, whose folders are kept")
        return lines


def _describe_arms(study: ComposedStudy, arms: set[str]) -> list[str]:
    tuning = study.tuning
    axes_by_arm = tuning.stages[tuning.ladder[0]].axes
    lines = []
    for arm, axes in axes_by_arm.items():
        if arm not in arms:
            continue
        ranges = [f"{a.key} from {a.start:g}, within [{a.values[0]:g}, {a.values[-1]:g}]" for a in axes]
        lines.append(f"arm {_label_arm(tuning, arm)}: searches {'; '.join(ranges)}")
        lines += [f"  {line}" for line in (*study.list_notes(arm), *study.list_differences(arm))]
    if _has_unequal_searches(tuning):
        note = _UNEQUAL_SEARCHES
        key_sets = _list_key_sets(tuning)
        if min(key_sets, key=len) < max(key_sets, key=len):
            example = "--search optim.lr,optim.beta2,optim.betas.1"
            note += f" If an arm has a setting under another key, search both, as in {example}."
        lines.append(note)
    return lines


def _summarize_arm(study: ComposedStudy, arm: str) -> list[str]:
    """Format an arm's start, and the settings that the study has chosen for it or that need the user's attention."""
    tuning = study.tuning
    starts = [f"{axis.key}={axis.start:g}" for axis in tuning.stages[tuning.ladder[0]].axes[arm]]
    notes = [f"  {note}" for note in study.list_notes(arm) if not is_class_default(note)]
    notes += [f"  also differs from the baseline in {line}" for line in study.list_decay_differences(arm)]
    return [f"{_label_arm(tuning, arm)}: searches from {' '.join(starts)}", *notes]


def _label_arm(tuning: Tuning, arm: str) -> str:
    return f"{arm} (baseline)" if arm == tuning.baseline and arm != DEFAULT_ARM else arm


def _list_key_sets(tuning: Tuning) -> list[set[str]]:
    """List the settings that each arm searches."""
    return [{axis.key for axis in axes} for axes in tuning.stages[tuning.ladder[0]].axes.values()]


def _has_unequal_searches(tuning: Tuning) -> bool:
    return len({len(keys) for keys in _list_key_sets(tuning)}) > 1


def _describe_ladder(study: ComposedStudy) -> list[str]:
    settings = list_ladder_settings(study)
    if not settings:
        return []
    sizes = [name_stage(study, size) for size in study.tuning.ladder]
    lines = [f"the sizes {', '.join(sizes)} also differ in"]
    lines += [f"  {line}" for line in describe_ladder_settings(settings)]
    shared, arm_options = list_equalizing_arguments(study, settings)
    lines.append("to hold these equal in a new study")
    if shared:
        lines.append(f"  add: {shlex.join(shared)}")
    if arm_options:
        lines.append(f"  give the arms as: {shlex.join(arm_options)}")
    return lines


def _describe_cost(study: ComposedStudy, remaining: Sequence[Remaining], forecasts: Sequence[Forecast]) -> list[str]:
    tuning = study.tuning
    stages_by_arm: dict[str, dict[str, None]] = {}
    for work in remaining:
        stages_by_arm.setdefault(work.arm, {})[name_stage(study, work.stage)] = None

    cost = _describe_run_range(study, remaining)
    if time_range := _describe_time_range(tuning, remaining, forecasts):
        cost += f" (about {time_range})"
    if any(work.role == "tuning" for work in remaining):
        confirmation = format_run_range(tuning, [work for work in remaining if work.role != "tuning"])
        cost += f", of which the runs on new seeds take {confirmation}. The table assumes the longest search"
        if tuning.search.budget is not None:
            cost += " without the budget, and so do a cluster's job arrays. Jobs beyond the budget train nothing"
    parts = [f"{arm} at {', '.join(stages)}" for arm, stages in stages_by_arm.items()]
    return [f"trains: {'; '.join(parts)}", f"cost: {cost}."]


def _describe_run_range(study: ComposedStudy, remaining: Sequence[Remaining]) -> str:
    largest = name_stage(study, study.tuning.ladder[-1])
    return f"{format_run_range(study.tuning, remaining)} runs of {largest}"


def _describe_time_range(tuning: Tuning, remaining: Sequence[Remaining], forecasts: Sequence[Forecast]) -> str:
    """Format the range of the time of the searches and the other runs, or "" if it is unknown."""
    hours_per_run = {f.stage: f.device_hours / f.num_jobs for f in forecasts if f.device_hours and f.num_jobs}
    groups = [name_group(work.stage, work.role) for work in remaining]
    if any(group not in hours_per_run for group in groups):
        return ""
    is_gpu = all(forecast.device == "cuda" for forecast in forecasts)
    return format_time_range(tuning, remaining, [hours_per_run[group] for group in groups], is_gpu=is_gpu)
