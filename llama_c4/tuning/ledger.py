"""Track the folder and the outcome of every run that a study has ever planned.

A run's folder decides its outcome. The copy in losses.json stands in once the folder is deleted. A run is known by its
folder's name, which ends in its recipe's identity, so keys with equal recipes share one run.
"""

from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass, field
from itertools import product
from pathlib import Path

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.identity import build_run_label, recipe_identity
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import load_config
from llama_c4.launch.campaign.candidates import get_settings
from llama_c4.launch.campaign.plans import describe_divergence
from llama_c4.results.runs.run_summary import SEED_KEY, read_run
from llama_c4.runtime.atomic_io import find_unused_path, move, write_text
from llama_c4.runtime.file_lookup import exists, is_file, list_folder
from llama_c4.runtime.folder_lock import LOCK_FILE, is_locked
from llama_c4.storage.checkpoint.paths import CONFIG_FILE, LOSSES_FILE, RESULT_FILE, SUPERSEDED_SUFFIX
from llama_c4.storage.metrics import records
from llama_c4.storage.study_losses import RunEntry, read_run_entries, write_run_entries
from llama_c4.tuning.changes.file_edits import format_listing
from llama_c4.tuning.planner import ROLES, Outcome, Plan, Role, RunKey, find_unbracketed_search, plan_study
from llama_c4.tuning.storage import ComposedStudy, explain_corruption
from llama_c4.tuning.templates import locate_runs
from llama_c4.tuning.timing import Timing, read_timing
lazy from llama_c4.storage.checkpoint.run_folder import OLD_LABEL


@dataclass
class Ledger:
    """The runs of a study.

    Attributes:
        names: Key → the run's name.
        outcomes: Name → the run's latest outcome.
        timings: Name → the training time of a finished run on a new seed.
        retried: The runs that a command trains again, because they failed or were deleted. Until they end, their
            outcomes are reported but decide nothing.
        removed: The folders of the runs whose arm or stage was removed or corrected. Their keys are forgotten, because
            they may now stand for other recipes.
    """

    folder: Path
    names: dict[RunKey, str] = field(default_factory=dict)
    outcomes: dict[str, Outcome] = field(default_factory=dict)
    timings: dict[str, Timing] = field(default_factory=dict)
    retried: set[str] = field(default_factory=set)
    removed: list[Path] = field(default_factory=list)

    def get_path(self, key: RunKey) -> Path:
        """Return where a key's run belongs, relative to the study's folder."""
        return locate_runs(key.stage, key.role) / self.names[key]

    def list_keys(self, name: str) -> list[RunKey]:
        return [key for key, other in self.names.items() if other == name]

    def find_folder(self, name: str) -> Path | None:
        """Find a run's folder, which may be superseded or belong to another key. Return None if it has none."""
        for suffix in ("", SUPERSEDED_SUFFIX):
            for key in self.list_keys(name):
                path = self.folder / self.get_path(key).with_name(name + suffix)
                if is_file(path / CONFIG_FILE):
                    return path
        return None

    def collect_outcomes(self, *, with_retried: bool) -> dict[RunKey, Outcome]:
        ended = self.outcomes.keys() if with_retried else self.outcomes.keys() - self.retried
        return {key: self.outcomes[name] for key, name in self.names.items() if name in ended}

    def list_timings(self, keys: Iterable[RunKey]) -> list[Timing]:
        """List the times of some runs; empty unless all of them are known."""
        names = [self.names[key] for key in keys]
        if any(name not in self.timings for name in names):
            return []
        return [self.timings[name] for name in names]

    def forget(self, names: Iterable[str]) -> None:
        """Drop the outcomes of runs that no longer hold."""
        for name in list(names):
            self.outcomes.pop(name, None)
            self.timings.pop(name, None)
            self.retried.discard(name)

    def restrict(self, is_kept: Callable[[RunKey], bool]) -> None:
        """Forget the keys that do not stand for the same recipe in the study's next definition."""
        for key in list(self.names):
            if not is_kept(key):
                self.removed.append(self.folder / self.get_path(key))
                del self.names[key]

    def refresh(self, name: str) -> None:
        """Update a run's outcome from its folder."""
        run_dir = self.find_folder(name)
        if run_dir is None:
            return
        recorded = self.outcomes.get(name)
        outcome = read_outcome(run_dir, name, recorded)
        if outcome is None:
            return
        self.outcomes[name] = outcome
        recorded_timing = self.timings.pop(name, None)
        is_evidence = any(key.role != "tuning" for key in self.list_keys(name))
        if is_evidence and outcome.state == "finished" and (timing := read_timing(run_dir, recorded_timing)):
            self.timings[name] = timing
        if outcome.state == "failed" or name not in self.retried:  # the failure may still be the earlier attempt's
            return
        self.retried.remove(name)
        if recorded is not None and recorded.state != "failed" and recorded.loss != outcome.loss:
            # The arm now trains differently, so its other deleted runs are no evidence either.
            arm = self.list_keys(name)[0].arm
            self.forget(other for key, other in self.names.items() if key.arm == arm and self.is_deleted(other))

    def record_failure(self, name: str) -> None:
        """Note that a run's latest job has failed, perhaps before it has created the run's folder."""
        outcome = self.outcomes.setdefault(name, Outcome("failed", reason="failed: see its job's log"))
        if outcome.state == "failed":
            self.retried.discard(name)

    def is_deleted(self, name: str) -> bool:
        """Check whether a run waits to be trained again because its folder was deleted."""
        return name in self.retried and self.outcomes[name].state != "failed" and self.find_folder(name) is None


def read_outcome(run_dir: Path, name: str, recorded: Outcome | None) -> Outcome | None:
    """Read how the run called `name` has ended, or return None if its folder does not show that."""
    result = records.read_json(run_dir / RESULT_FILE, [])
    if recorded is not None and recorded.state == "finished" and result.get("loss") == recorded.loss:
        return recorded  # spares every step from reading all metrics again
    identity = name.rpartition("-")[2]
    if not result.get("recipe_identity", identity).startswith(identity):  # the user has extended the run
        return None
    summary = read_run(run_dir)
    if reason := describe_divergence(summary):
        return Outcome("diverged", reason=reason)
    if summary.status.get("state") == "failed":
        return Outcome("failed", reason=f"failed: {summary.public_message or 'see its log'}")
    if summary.status.get("state") != "finished" or not summary.result:
        return None
    if summary.final_loss is None:
        return Outcome("stopped early", reason="stopped early")
    return Outcome("finished", summary.final_loss)


def derive_plan(study: ComposedStudy, ledger: Ledger, *, with_retried: bool) -> Plan:
    """Plan a study, and add the plan's new runs to the ledger.

    Args:
        with_retried: Use the earlier outcomes of the runs that are being trained again, as a report does.
    """
    while True:
        plan = plan_study(study.tuning, ledger.collect_outcomes(with_retried=with_retried))
        new_keys = [key for key in plan.runs if key not in ledger.names]
        if not new_keys:
            return plan
        for key in new_keys:  # the run may exist already, and then the plan goes further
            ledger.names[key] = build_run_label(study.build_config(key))
            ledger.refresh(ledger.names[key])


def read_ledger(study: ComposedStudy) -> Ledger:
    """Read the recorded runs, and update their outcomes from their folders. Raises CheckpointError if corrupt."""
    ledger = Ledger(study.folder)
    entries = read_run_entries(study.folder)
    with explain_corruption(study.folder / LOSSES_FILE):
        for entry in entries:
            key = RunKey(entry.stage, entry.arm, entry.role, tuple(entry.settings.items()), entry.seed)
            if not study.can_build(key):
                ledger.removed.append(study.folder / locate_runs(key.stage, key.role) / entry.name)
                continue
            ledger.names[key] = entry.name
            if entry.outcome is not None:
                ledger.outcomes[entry.name] = Outcome(**entry.outcome)
            if entry.timing is not None:
                ledger.timings[entry.name] = Timing(**entry.timing)
            if entry.retry:
                ledger.retried.add(entry.name)
    for name in dict.fromkeys(ledger.names.values()):
        ledger.refresh(name)
    return ledger


def recover_runs(study: ComposedStudy, ledger: Ledger) -> None:
    """Give keys to the forgotten runs whose recipes a study can build, so that they count if a search reaches them.

    Raises:
        CheckpointError: A run's config is corrupt. Without a key it would miss the check for edits of its code, and a
            search could still find its result by its name.
    """
    errors = []
    for stage, role in product(study.tuning.stages, ROLES):
        parent = study.folder / locate_runs(stage, role)
        run_dirs = list_folder(parent, f"*{SUPERSEDED_SUFFIX}")
        run_dirs += [run_dir for run_dir in ledger.removed if run_dir.parent == parent]
        for run_dir in run_dirs:
            name = run_dir.name.removesuffix(SUPERSEDED_SUFFIX)
            is_deleted = not is_file(run_dir / CONFIG_FILE)  # as for `find_folder`, so its result is never used
            if is_deleted or ledger.find_folder(name) is not None:
                continue
            try:
                config = _load_run_config(run_dir, name)
            except ConfigError as error:
                errors.append(f"{run_dir}: {error.messages[0]}")
                continue
            for key in _find_keys(study, stage, role, config):
                if build_run_label(study.build_config(key)) == name:
                    ledger.names[key] = name
                    ledger.refresh(name)
    if errors:
        raise CheckpointError(
            f"{study.folder} may reuse these earlier runs, but their {CONFIG_FILE} is corrupt:"
            f"{format_listing(errors)}\nRestore these files, or move the runs' folders out of the study."
        )


def _load_run_config(run_dir: Path, name: str) -> RunConfig:
    """Load the config of the run called `name`. Raises ConfigError if it is invalid or describes another run."""
    config = load_config(run_dir)
    identity = name.rpartition("-")[2]
    if not recipe_identity(config).startswith(identity) and not config.training.extend:
        raise ConfigError(f"expected the recipe identity {identity}, as in the folder's name")
    return config


def _find_keys(study: ComposedStudy, stage: str, role: Role, config: RunConfig) -> list[RunKey]:
    """List each arm's key that has a run's seed and its values of the searched settings."""
    settings = get_settings(config, (*study.tuning.search.keys, SEED_KEY))
    keys = []
    for arm, axes in study.tuning.stages[stage].axes.items():
        if any(settings.get(axis.key) not in axis.values for axis in axes):
            continue
        values = tuple((axis.key, axis.snap(settings[axis.key])) for axis in axes)
        keys.append(RunKey(stage, arm, role, values, settings[SEED_KEY]))
    return list(filter(study.can_build, keys))


def _keep_last_record(ledger: Ledger, is_kept: Callable[[RunKey], bool]) -> None:
    """Copy losses.json to losses.json.old-N if it is about to lose the only record of a deleted run."""
    path = ledger.folder / LOSSES_FILE
    ended = [key for key, name in ledger.names.items() if name in ledger.outcomes]
    deleted = [key for key in ended if ledger.find_folder(ledger.names[key]) is None]
    if is_file(path) and not all(map(is_kept, deleted)):
        write_text(find_unused_path(path, label=OLD_LABEL), path.read_text(encoding="utf-8"))


def write_ledger(study: ComposedStudy, ledger: Ledger, *, is_kept: Callable[[RunKey], bool] | None = None) -> None:
    """Record the runs, with the tuning error and confidence level that `compare` and other readers need.

    Also moves the folder of each removed run: to another key that uses the run, or else aside as superseded.

    Args:
        is_kept: Record only these keys. The file is then valid both for this definition and for the one that is about
            to replace it, whenever the command is killed.
    """
    plan = derive_plan(study, ledger, with_retried=True)
    if is_kept is not None:
        _keep_last_record(ledger, is_kept)
        ledger.restrict(is_kept)
    for run_dir in ledger.removed:
        other_keys = ledger.list_keys(run_dir.name)
        target = run_dir.with_name(run_dir.name + SUPERSEDED_SUFFIX)
        if other_keys:
            target = study.folder / ledger.get_path(other_keys[0])
        if is_file(run_dir / CONFIG_FILE) and not exists(target) and not is_locked(run_dir / LOCK_FILE):
            target.parent.mkdir(parents=True, exist_ok=True)
            move(run_dir, target)
    evidence = {key for key in plan.runs if key.role != "tuning"}
    entries = []
    for key, name in ledger.names.items():
        outcome = ledger.outcomes.get(name)
        timing = ledger.timings.get(name)
        search = plan.get_result(key.stage, key.arm) if key in evidence else None
        is_bracketed = search is None or find_unbracketed_search(study.tuning, plan, key.stage, key.arm) is None
        entry = RunEntry(
            run=str(ledger.get_path(key)),
            stage=key.stage,
            arm=key.arm,
            role=key.role,
            settings=dict(key.values),
            seed=key.seed,
            outcome=asdict(outcome) if outcome else None,
            timing=asdict(timing) if timing else None,
            retry=name in ledger.retried,
            tuning_error=None if search is None else search.tuning_error,
            interaction_error=None if search is None else search.interaction_error,
            confidence=None if search is None else study.tuning.stages[key.stage].confidence,
            is_bracketed=is_bracketed,
        )
        entries.append(entry)
    write_run_entries(study.folder, entries)
