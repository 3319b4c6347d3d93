"""Decide which of a study's existing runs a command reuses, and which it trains again."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.run.code_changes import describe_code_changes, find_package_key
from llama_c4.run.state import RunState, inspect_run
from llama_c4.tuning.configure import ConfiguredStudy
from llama_c4.tuning.ledger import Ledger

CODE_CHANGE_KEY = "run.code_change"
_RESTART_HINT = (
    "repeat the study's command with run.code_change=restart to search and confirm the edited arms again (their old "
    "runs are kept), or continue with the submitted code (`llama-c4 resume STUDY_FOLDER --trust-code`)"
)


@dataclass(frozen=True, kw_only=True)
class Reuse:
    """What a command does with the existing runs.

    Attributes:
        arms: The arms that the command works on.
        states: The state of each run folder of those arms.
        outdated: The runs whose outcomes come from code that the command replaces.
        retried: The other runs that had ended and will train again, because they failed or were deleted.
        edited_arms: The arms whose own code has changed, including those that the command leaves alone.
        restarted_arms: The arms that have outdated runs.
    """

    arms: Collection[str]
    states: Sequence[RunState]
    outdated: Collection[str]
    retried: Collection[str]
    edited_arms: Sequence[str]
    restarted_arms: Sequence[str]

    @property
    def needs_idle_study(self) -> bool:
        """True if a running job could add a result of the replaced code, as a job keeps the llama_c4 it imported."""
        restarted = [state for state in self.states if state.action == "restart"]
        return any(find_package_key(change) for state in restarted for change in state.code_changes)

    def list_errors(self) -> list[str]:
        refused = [state for state in self.states if state.action == "refuse"]
        errors = [state.reason for state in refused if state.reason]
        if edits := {state.folder: state.code_changes for state in refused if state.code_changes}:
            errors.append(describe_code_changes(edits, _RESTART_HINT))
        return errors

    def apply(self, ledger: Ledger) -> None:
        """Withhold the outcomes that must decide nothing further."""
        ledger.forget(self.outdated)
        ledger.retried.update(name for name in self.retried if name in ledger.outcomes)


def plan_reuse(configured: ConfiguredStudy, ledger: Ledger, code_change: str, *, needs_observers: bool) -> Reuse:
    """Inspect the folders of all runs, including superseded ones, which may count again. Writes nothing.

    Args:
        code_change: The value of `run.code_change`.
        needs_observers: See `inspect_run`.
    """
    study = configured.study
    arm_by_name = {}
    states = {}
    edited_arms: dict[str, None] = {}
    for key, name in ledger.names.items():
        arm_by_name[name] = key.arm
        run_dir = ledger.find_folder(name)
        if run_dir is None:
            continue
        config = apply_settings(study.build_config(key), {CODE_CHANGE_KEY: code_change})
        state = inspect_run(config, run_dir, in_sweep=True, needs_observers=needs_observers)
        if state.code_changes:
            edited_arms[key.arm] = None
        states[name] = state

    arms = configured.arms
    if study.tuning.baseline in edited_arms:  # the code may be shared, and all arms are compared with the baseline
        arms = {*arms, *edited_arms}
    names = [name for name, arm in arm_by_name.items() if arm in arms]
    restarted = {name for name in names if name in states and states[name].action == "restart"}
    restarted_arms = {arm_by_name[name] for name in restarted}
    deleted = {name for name in names if name not in states}
    outdated = restarted | {name for name in deleted if arm_by_name[name] in restarted_arms}
    unended = {name for name in names if name in deleted or not states[name].has_ended}
    return Reuse(
        arms=arms,
        states=[states[name] for name in names if name in states],
        outdated=outdated,
        retried=(unended & ledger.outcomes.keys()) - outdated,
        edited_arms=list(edited_arms),
        restarted_arms=[arm for arm in study.tuning.definition.arms if arm in restarted_arms],
    )
