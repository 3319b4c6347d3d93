"""Compose and validate the arms of a tuning campaign so that they are comparable, before any job is submitted.

A search may combine any values of its settings, which are too many runs to compose. The candidates of an arm are
therefore its start, and every run that differs from the start in one respect: the value of one searched setting, the
seed or the token budget. Jobs combine these stored changes, so later edits of the YAML files do not affect them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from itertools import combinations
from pathlib import Path
from typing import Any

from llama_c4.config.composition.command import CommandDraft
from llama_c4.config.composition.hydra_compose import freeze_timestamps
from llama_c4.config.composition.origins import list_user_keys
from llama_c4.config.dotted_keys import flatten_elements, flatten_keys
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import diff_settings, select_settings
from llama_c4.config.overrides.from_config import format_override
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.schema import CustomOptimConfig, RunConfig
from llama_c4.config.validation.dependent_keys import DEPENDENT_KEYS, unset_disabled_keys
from llama_c4.config.workers import num_workers
from llama_c4.launch.campaign.candidates import NO_LOSS_ERROR, CandidateRun, compose_candidate, describe_candidates
from llama_c4.launch.campaign.paths import DEFINITION_FILE
from llama_c4.launch.campaign.schema import ARM_KEY, LONG_KEY, LONG_SUFFIX, CampaignDefinition, Search
from llama_c4.run.checks import check_config
from llama_c4.run.estimate import build_run_plan, find_batch_limit
from llama_c4.run.hydra.settings import check_jobs
from llama_c4.run.sweep import check_sizes
from llama_c4.studies.ladder_search import Axis
from llama_c4.studies.scaling.observations import LR_KEY

TOKEN_TOLERANCE = 0.01
"""Budgets count as equal within this fraction, because they are rounded to sequences or updates."""
_BATCH_KEY = "training.batch_tokens"
_BUDGET_KEYS = ("training.tokens_per_parameter", "training.total_tokens", "training.total_updates")
_DATA_KEYS = ("data.", "model.vocab_size", "model.context_length", "runtime.data_seed")
_INHERITED_KEYS = (LR_KEY, "optim.weight_decay", "optim.grad_clip")
"""The settings of a custom optimizer that have a default which its author did not choose."""
_ADAM_BETAS = (0.9, 0.999)
_LONG_CHANGE = "the token budget, which is doubled for the speedup"


@freeze_timestamps()
def compose_arms(
    definition: CampaignDefinition, folder: Path, *, hydra_overrides: Sequence[str] = ()
) -> dict[str, list[CandidateRun]]:
    """Return stage → the candidates of all arms; see `compose_candidates`. An arm's first candidate is its start.

    Values of a searched setting that would be invalid are left out, and so bound the search.

    Raises:
        ConfigError: An arm is invalid, cannot be searched, or is not comparable with the baseline.
    """
    assert definition.search is not None
    candidates: dict[str, list[CandidateRun]] = {}
    axes: dict[str, list[Axis]] = {}
    for stage in definition.stages:
        composer, runs = _Composer(definition, folder, stage, hydra_overrides), candidates.setdefault(stage, [])
        for arm in definition.arms:
            with _label_errors(f"{arm} at {stage}"):
                run = composer.compose_arm(arm, runs[0] if runs else None)
                if arm not in axes:
                    axes[arm] = _build_axes(run, definition.search)
                runs += composer.compose_changes(run, axes[arm], is_baseline=not runs)
        check_jobs(describe_candidates(runs))
    for key in (key for key in definition.search.keys if all(key != a.key for arm in axes.values() for a in arm)):
        raise ConfigError(f"{key}: no arm has this setting, or it is null. Give it a start, or do not search it.")
    all_runs = ((run.config, run.overrides) for runs in candidates.values() for run in list_starts(runs).values())
    check_sizes(all_runs, (folder / DEFINITION_FILE).is_file)
    return candidates


def list_starts(candidates: Sequence[CandidateRun]) -> dict[str, CandidateRun]:
    """Return arm → the run from which its other candidates differ."""
    starts: dict[str, CandidateRun] = {}
    for run in candidates:
        starts.setdefault(run.recipe[ARM_KEY], run)
    return starts


def list_changes(start: Mapping[str, Any], changed: Mapping[str, Any]) -> dict[str, Any]:
    """Return dotted key → new value, for the settings in which two configs, given as dictionaries, differ.

    Lists of equal length differ by element, so that changes of two elements can be combined.
    """
    before, changes = flatten_keys(start), dict[str, Any]()
    for key, value in flatten_keys(changed).items():
        old, new = (flatten_elements({key: side}) for side in (before.get(key), value))
        if old and old.keys() == new.keys():
            changes |= {element: new[element] for element in new if old[element] != new[element]}
        elif before.get(key) != value:
            changes[key] = value
    return changes


def diff_arms(baseline: CandidateRun, run: CandidateRun) -> list[str]:
    """List the settings in which an arm's start differs from the baseline's, except for the searched settings."""
    keys = {key for side in (baseline, run) for key in select_settings(side.config, "recipe")}
    searched = run.recipe.keys() & baseline.recipe.keys()
    keys = {key for key in keys if key.replace(".init_args.", ".") not in searched}
    old, new = (
        {
            key: value
            for key, value in flatten_keys(asdict(side.config)).items()
            if key in keys and value not in (None, {})
        }
        for side in (baseline, run)
    )
    return list(diff_settings(old, new).values())


@dataclass(frozen=True)
class _Composer:
    """Composes the candidates of one stage."""

    definition: CampaignDefinition
    folder: Path
    stage: str
    hydra_overrides: Sequence[str]

    def compose(self, overrides: Sequence[str], recipe: Mapping[str, Any], seed: int | None = None) -> CandidateRun:
        seed = self.definition.list_seeds(self.stage)[0] if seed is None else seed
        run = compose_candidate(self.definition, self.folder, self.stage, overrides, recipe, seed, self.hydra_overrides)
        if not run.config.evaluation.full_at_end:
            raise ConfigError(NO_LOSS_ERROR)
        return run

    def _list_overrides(self) -> dict[str, list[str]]:
        """Return arm → overrides. As in a sweep, a shared key that only some arms enable is null in the others."""
        arms, shared = self.definition.arms, (*self.definition.overrides, *self.definition.stages[self.stage].overrides)
        switches = (
            [o.for_hydra for o in read_overrides(arm).task if o.key not in DEPENDENT_KEYS] for arm in arms.values()
        )
        jobs = unset_disabled_keys([[*shared, *texts] for texts in switches])
        return {name: [*job[: len(shared)], *arms[name]] for name, job in zip(arms, jobs, strict=True)}

    def compose_arm(self, arm: str, baseline: CandidateRun | None) -> CandidateRun:
        """Compose an arm with the baseline's token count, and with its values for what the user has left unset."""
        overrides = self._list_overrides()[arm]
        run = self.compose(overrides, {ARM_KEY: arm})
        if baseline is None:
            return run
        inherited, notes = _inherit_optimizer_settings(run, baseline)
        has_same_budget = run.get_settings(_BUDGET_KEYS) == baseline.get_settings(_BUDGET_KEYS)
        if has_same_budget and _count_tokens(run.config) != (tokens := _count_tokens(baseline.config)):
            inherited |= dict.fromkeys(_BUDGET_KEYS) | {"training.total_tokens": tokens}
        run = self.compose([*overrides, *(format_override(*item) for item in inherited.items())], run.recipe)
        _check_comparable(baseline.config, run.config)
        names = [key for key, value in inherited.items() if value is not None]
        notes[:0] = [f"takes {', '.join(names)} from the baseline"] if names else []
        return replace(run, notes=tuple(notes))

    def compose_changes(self, arm: CandidateRun, axes: Sequence[Axis], *, is_baseline: bool) -> list[CandidateRun]:
        """Compose an arm's start, followed by the runs that differ from it in one respect."""
        assert self.definition.search is not None
        starts, seeds = {axis.key: axis.start for axis in axes}, self.definition.search.seeds
        start = self.compose([*arm.overrides, *(format_override(*item) for item in starts.items())], arm.recipe)
        group_rates = {
            key: group.lr
            for name, group in start.config.optim.groups.items()
            if group.lr and LR_KEY in starts and (key := f"optim.groups.{name}.lr") not in starts
        }

        def compose_value(key: str, value: float) -> CandidateRun:
            settings = {key: value}
            if key == LR_KEY:
                settings |= {name: float(f"{lr * value / starts[key]:.6g}") for name, lr in group_rates.items()}
            overrides = [*start.overrides, *(format_override(*item) for item in settings.items())]
            run = self.compose(overrides, {**arm.recipe, **starts, key: value})
            check_config(run.config)
            _check_comparable(start.config, run.config)
            if key == _BATCH_KEY and (error := find_batch_limit(run.config, build_run_plan(run.config))):
                raise ConfigError(error)
            return run

        notes = (f"{', '.join(group_rates)}: scaled in proportion to {LR_KEY}",) if group_rates else ()
        first_key = LR_KEY if group_rates else axes[0].key  # so that the start overrides the same keys as the changes
        start = replace(compose_value(first_key, starts[first_key]), notes=(*arm.notes, *notes))
        changes: dict[str, list[CandidateRun]] = {}
        for axis in axes:
            changes[axis.key], reason = [], "its bounds leave no other value"
            for value in (value for value in axis.values if value != axis.start):
                try:
                    changes[axis.key].append(compose_value(axis.key, value))
                except ConfigError as error:
                    reason = error.messages[0]
            if not changes[axis.key]:
                raise ConfigError(f"{axis.key}={axis.start}: cannot be searched, because {reason}")
        changes["runtime.seed"] = [self.compose(start.overrides, start.recipe, seed) for seed in seeds]
        if is_baseline and self.definition.list_rounds(self.stage)[-1].name.endswith(LONG_SUFFIX):
            doubled = [format_override(key, 2 * size) for key, size in start.get_settings(_BUDGET_KEYS).items() if size]
            changes[_LONG_CHANGE] = [self.compose([*start.overrides, *doubled], {**start.recipe, LONG_KEY: True})]
            check_config(changes[_LONG_CHANGE][0].config)
        _check_independent(start, changes)
        return [start, *(run for runs in changes.values() for run in runs)]


def _inherit_optimizer_settings(run: CandidateRun, baseline: CandidateRun) -> tuple[dict[str, Any], list[str]]:
    """Return the baseline's values for what the user has left unset in a custom optimizer, and notes on the rest.

    A class has Adam's betas if it has their default. The betas of other classes, such as Lion, mean something else.
    The built-in optimizers decouple their weight decay, so torch's switch for that counts as a setting too.
    """
    if not isinstance(optim := run.config.optim, CustomOptimConfig):
        return {}, []
    from llama_c4.optim.custom.plan import bind_optimizer  # imports torch, as checking this run does

    chosen = list_user_keys(CommandDraft([*run.overrides, *run.hydra_overrides]).origins)
    defaults = run.get_settings(tuple(key for key in _INHERITED_KEYS if key not in chosen))
    inherited = {key: x for key, x in baseline.get_settings(tuple(defaults)).items() if x != defaults[key]}
    unset = {
        name: p.default for name, p in bind_optimizer("optim", optim).parameters.items() if name not in optim.init_args
    }
    *pair, own = baseline.get_settings(("optim.beta1", "optim.beta2", "optim.betas")).values()
    notes = []
    if unset.get("betas") == _ADAM_BETAS and (own or None not in pair):
        inherited["optim.betas"] = list(own or pair)
    elif "betas" in unset:
        notes.append(f"keeps its class's default betas={unset['betas']}")
    if unset.get("decoupled_weight_decay") is False and not baseline.config.optim.custom_class:
        inherited["optim.decoupled_weight_decay"] = True
    elif "optim.weight_decay" in inherited:
        notes.append("set or search optim.weight_decay if the class applies it as an L2 penalty, which is far stronger")
    return inherited, notes


def _build_axes(run: CandidateRun, search: Search) -> list[Axis]:
    """Build the axes of the searched settings that an arm has, which start from its values at the smallest size."""
    starts = {key: value for key, value in run.get_settings(search.keys).items() if value is not None}
    if not starts:
        raise ConfigError(f"has no value for {', '.join(search.keys)}, so it cannot be tuned. Search {LR_KEY} too.")
    multiples = {_BATCH_KEY: run.config.model.context_length * (num_workers(run.config.topology) or 1)}
    return [Axis(key, x, search.bounds.get(key, (None, None)), multiples.get(key)) for key, x in starts.items()]


def _count_tokens(config: RunConfig) -> int:
    return build_run_plan(config).total_targets


def _check_comparable(baseline: RunConfig, config: RunConfig) -> None:
    """Raise ConfigError unless two runs have the same data and token count."""
    old, new = (
        {key: value for key, value in select_settings(side, "recipe").items() if key.startswith(_DATA_KEYS)}
        | {"data.cache_dir": side.data.cache_dir, "evaluation.context_length": side.evaluation.context_length}
        for side in (baseline, config)
    )
    differences = list(diff_settings(old, new).values())
    if abs((tokens := _count_tokens(config)) / (expected := _count_tokens(baseline)) - 1) > TOKEN_TOLERANCE:
        differences.append(f"tokens: {expected:,} → {tokens:,}")
    if differences:
        raise ConfigError(
            f"all runs of a size need the same data and token count ({'; '.join(differences[:3])}). Set these for all "
            "arms, with the budget in tokens."
        )


def _check_independent(start: CandidateRun, changes: Mapping[str, Sequence[CandidateRun]]) -> None:
    """Raise ConfigError if one setting follows two of the changes, which could then not be combined."""
    tree = asdict(start.config)
    keys = {
        name: {key for run in runs for key in list_changes(tree, asdict(run.config))} for name, runs in changes.items()
    }
    keys.get(_LONG_CHANGE, set()).difference_update(("run.output_dir", "logging.wandb.group"))  # applied last
    for a, b in combinations(keys, 2):
        if shared := sorted(keys[a] & keys[b]):
            raise ConfigError(f"{shared[0]}: depends on both {a} and {b}. Let it interpolate only one of them.")


@contextmanager
def _label_errors(label: str) -> Iterator[None]:
    try:
        yield
    except ConfigError as error:
        raise ConfigError(*(f"{label}: {message}" for message in error.messages)) from error
