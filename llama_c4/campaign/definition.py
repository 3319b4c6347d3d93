"""A campaign file: stages of sweeps, each with the rule by which its best recipes go on to the next.

A *recipe* is what a campaign varies: the values of the axes of a stage, and those that were promoted into it. All else
is the same for all runs of a stage. The file is checked as a whole, all faults at once, with dotted keys; whether each
run of it is a valid configuration is checked by `candidates.py`.
"""

from __future__ import annotations

import dataclasses
import json
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from itertools import pairwise, product
from pathlib import Path
from typing import Annotated, Any, cast

from pydantic import Field, TypeAdapter, ValidationError
from pydantic.dataclasses import dataclass

from llama_c4.campaign.promotion import key_of, restricted
from llama_c4.config.composition.search_path import CONFIG_DIR, split_folders
from llama_c4.config.conf_files import group_choices, sweeps_dir
from llama_c4.config.dotted_keys import flat
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import fields_of, leaves, nullable_branches, setting_of
from llama_c4.config.formatting import show, visible
from llama_c4.config.overrides.hints import suggest_keys
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.schema import STRICT, Seed
from llama_c4.config.validation.sweep_limit import check_sweep_size
from llama_c4.config.yaml_io import read_tree
from llama_c4.run.hydra.settings import is_job_setting
from llama_c4.stats.t_tests import TIE

TIES = ("optim.lr", "optim.weight_decay", "optim.beta2")
"""Of recipes with exactly the same loss the one with the lower value is better, by the first key that differs."""
SELECT = "select-"
"""How the job is called that decides on some runs, before their own name."""

Word = Annotated[str, Field(min_length=1)]
Positive = Annotated[int, Field(gt=0)]
_WAY = "write it as sweeps/campaign_demo.yaml is written"
_RESOURCES = re.compile(r"(stages\.[^.]+\.)?(select_)?resources\b")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]*")
_frozen = dataclass(frozen=True, kw_only=True, config=STRICT)


@_frozen
class Promotion:
    """Which recipes go on.

    Attributes:
        keys: The part of a recipe that goes on; null is all of it. Recipes of the same part count once, by their best.
        ties: Keys that decide between equal losses, by the lower value; at last the first in the file wins.
        min_ok: Recipes that must be complete, or nothing is promoted; null is `top`, and for a race that all runs have
            ended.
        seeds: Makes it a race (`llama_c4.stats.race`): how many seeds each recipe has at every look. Null is one
            look at all seeds.
        tie: Of a race: smaller differences are not worth a run, nats per target; null is 0.005.
        risk: Of a race: probability of eliminating one of the true best `top` before `carry` applies; null is 0.05.
        carry: Of a race: most recipes that go on; null is twice `top`.
        noise: Of a race: standard deviation over seeds that an earlier study found; null measures it at the first look.
        noise_freedom: Its degrees of freedom; null takes it as exact.
    """

    top: Positive
    keys: tuple[Word, ...] | None = None
    ties: tuple[Word, ...] = TIES
    min_ok: Positive | None = None
    seeds: tuple[Positive, ...] | None = None
    tie: float | None = None
    risk: float | None = None
    carry: Positive | None = None
    noise: float | None = None
    noise_freedom: Positive | None = None

    @property
    def least(self) -> int:
        return self.top if self.min_ok is None else self.min_ok

    @property
    def most(self) -> int:
        """Most recipes that go on."""
        return self.top if self.seeds is None else self.carry or 2 * self.top


@_frozen
class StageDefinition:
    """One sweep.

    Attributes:
        overrides: What all its runs have, as on the command line.
        axes: Key or group → its values; all combinations run, for every recipe that was promoted to this stage.
        seeds: A run for each; null takes the campaign's. Recipes are ranked by the mean over them. A race that needs
            more counts on from the largest.
        resources: Of each job, over the campaign's.
        promote: Null for the last stage.
    """

    overrides: tuple[Word, ...] = ()
    axes: dict[str, tuple[Any, ...]] = Field(default_factory=dict)
    seeds: tuple[Seed, ...] | None = None
    resources: dict[str, Any] = Field(default_factory=dict)
    promote: Promotion | None = None


@dataclasses.dataclass(frozen=True)
class Round:
    """Runs of a stage that start together: all of them, or in a race those between two looks.

    Attributes:
        name: What their jobs are called: the stage, and from the second look on the seeds that each recipe has then.
        seeds: A run of every recipe for each.
    """

    name: str
    seeds: tuple[int, ...]


@_frozen
class CampaignDefinition:
    """A campaign.

    Attributes:
        overrides: What all runs have; a stage's own win over them.
        seeds: Of every stage that has none of its own.
        resources: Of each training job, over the launcher's settings.
    """

    name: Word
    overrides: tuple[Word, ...] = ()
    seeds: tuple[Seed, ...] | None = None
    resources: dict[str, Any] = Field(default_factory=dict)
    select_resources: dict[str, Any] = Field(default_factory=dict)
    stages: dict[str, StageDefinition]

    def seeds_of(self, stage: str) -> tuple[int, ...]:
        """A stage's seeds; of a race those that a recipe has at the last look."""
        named, promote = self.stages[stage].seeds or self.seeds or (), self.stages[stage].promote
        missing = promote.seeds[-1] - len(named) if named and promote and promote.seeds else 0
        return (*named, *range(max(named, default=0) + 1, max(named, default=0) + 1 + missing))

    def rounds_of(self, stage: str) -> list[Round]:
        """The rounds of a stage; more than one for a race."""
        promote, seeds = self.stages[stage].promote, self.seeds_of(stage)
        if promote is None or promote.seeds is None:
            return [Round(stage, seeds)]
        return [
            Round(f"{stage}@{look}" if before else stage, seeds[before:look])
            for before, look in pairwise((0, *promote.seeds))
        ]

    def ties_of(self, stage: str) -> tuple[str, ...]:
        """What decides between equal losses in a stage."""
        promote = self.stages[stage].promote
        return TIES if promote is None else promote.ties

    def place_of(self, name: str) -> tuple[str, int]:
        """The stage and the number of a round."""
        return next((s, n) for s in self.stages for n, found in enumerate(self.rounds_of(s)) if found.name == name)

    def next_stage(self, stage: str) -> str | None:
        """The stage behind one; None behind the last."""
        names = list(self.stages)
        place = names.index(stage) + 1
        return names[place] if place < len(names) else None

    def stage_before(self, stage: str) -> str | None:
        """The stage before one; None before the first."""
        names = list(self.stages)
        place = names.index(stage)
        return names[place - 1] if place else None

    def inherited_keys(self, stage: str) -> tuple[str, ...]:
        """What of a recipe is promoted into a stage."""
        before = self.stage_before(stage)
        return self.promoted_keys(before) if before else ()

    def recipe_keys(self, stage: str) -> tuple[str, ...]:
        """What a recipe of a stage consists of: what was promoted into it, then its own axes."""
        return (*self.inherited_keys(stage), *self.stages[stage].axes)

    def promoted_keys(self, stage: str) -> tuple[str, ...]:
        """What of a recipe goes on behind a stage."""
        promote, keys = self.stages[stage].promote, self.recipe_keys(stage)
        return keys if promote is None or promote.keys is None else tuple(k for k in keys if k in promote.keys)

    def possible_recipes(self, stage: str) -> list[dict[str, Any]]:
        """Every recipe that a stage could have to run, whatever is promoted into it; the last axis varies fastest."""
        axes = self.stages[stage].axes
        own = [dict(zip(axes, values, strict=True)) for values in product(*axes.values())]
        before = self.stage_before(stage)
        return [{**part, **recipe} for part in (self.possible_parts(before) if before else [{}]) for recipe in own]

    def possible_parts(self, stage: str) -> list[dict[str, Any]]:
        """Every part of a recipe that could be promoted behind a stage, each once."""
        parts = (restricted(recipe, self.promoted_keys(stage)) for recipe in self.possible_recipes(stage))
        return list({key_of(part): part for part in parts}.values())

    def max_recipes(self, stage: str) -> int:
        """Most recipes that a stage has to run."""
        return self._num_recipes(stage, lambda rule: rule.most)

    def num_slots(self, stage: str) -> int:
        """Most runs that a stage can have."""
        return self.max_recipes(stage) * len(self.seeds_of(stage))

    def least_runs(self, stage: str) -> int:
        """Runs of a stage if the first look decides every race."""
        return self._num_recipes(stage, lambda rule: rule.top) * len(self.rounds_of(stage)[0].seeds)

    def _num_recipes(self, stage: str, promoted: Callable[[Promotion], int]) -> int:
        own, before = math.prod(map(len, self.stages[stage].axes.values())), self.stage_before(stage)
        rule = self.stages[before].promote if before else None
        return own if before is None or rule is None else own * min(promoted(rule), len(self.possible_parts(before)))

    def tree(self) -> dict[str, Any]:
        """The definition as plain nested values; `parse_definition` reads back exactly the same."""
        return cast("dict[str, Any]", json.loads(_adapter().dump_json(self)))


def _adapter() -> TypeAdapter[CampaignDefinition]:
    return TypeAdapter(CampaignDefinition)


def open_definition(place: Path, own: Sequence[str] = ()) -> CampaignDefinition:
    """A campaign by its file, or by the name of one of the project or of a user's own folders.

    Args:
        place: File or name, with or without ending.
        own: Words that name such folders; they become overrides of all runs, which find their choices there.
    Raises:
        ConfigError: There is none; or as `load_definition`.
    """
    request = read_overrides(own)
    if request.faults:
        raise ConfigError(*request.faults)
    definition = load_definition(find_definition(place, request.folders), check_size=True)
    words = (f"{CONFIG_DIR}={folder}" for folder in request.folders)
    return dataclasses.replace(cast("Any", definition), overrides=(*words, *definition.overrides))


def find_definition(place: Path, folders: Sequence[Path] = ()) -> Path:
    """The file of a campaign. Raises ConfigError where there is none."""
    named = (folder / f"{place.stem}.yaml" for folder in (sweeps_dir(), *folders))
    found = next((path for path in (place, *named) if path.is_file()), None)
    if found is None:
        own = (path for folder in folders for path in folder.glob("*.yaml"))
        known = ", ".join(sorted(path.stem for path in (*sweeps_dir().glob("campaign_*.yaml"), *own)))
        raise ConfigError(f"{place}: no such campaign file; name a YAML file, or one of {known}")
    return found


def load_definition(path: Path, *, check_size: bool = False) -> CampaignDefinition:
    """A campaign file, checked but for the configurations of its runs.

    Args:
        check_size: Apply the job limit. A campaign that was already submitted must open whatever its size.
    Raises:
        ConfigError: With every fault, each with its dotted key.
    """
    return parse_definition(read_tree(path, way=_WAY), source=path, check_size=check_size)


def parse_definition(tree: Mapping[str, Any], *, source: Path, check_size: bool = False) -> CampaignDefinition:
    """The same from nested values. Raises ConfigError with every fault."""
    try:
        definition = _adapter().validate_json(json.dumps(tree))
    except ValidationError as error:
        raise ConfigError(*(f"{source}: {_fault(e)}" for e in error.errors(include_url=False))) from error
    if check_size:
        _check_size(definition, source)
    faults = list(_faults(definition))
    if faults:
        raise ConfigError(*(f"{source}: {fault}" for fault in dict.fromkeys(faults)))
    return definition


def _check_size(campaign: CampaignDefinition, source: Path) -> None:
    """Count each stage's candidate runs without listing them, and apply the job limit."""
    axis_sizes: dict[str, int] = {}
    for name, stage in campaign.stages.items():
        axis_sizes |= {key: len(values) for key, values in stage.axes.items()}
        race_seeds = (stage.promote.seeds or ()) if stage.promote else ()
        num_seeds = max(1, len(stage.seeds or campaign.seeds or ()), *race_seeds)
        num_recipes = math.prod(axis_sizes[key] for key in campaign.recipe_keys(name))
        check_sweep_size(num_recipes * num_seeds, f"{source}: stages.{name}")


def changes(former: CampaignDefinition, now: CampaignDefinition) -> list[str]:
    """What differs between two definitions but for resources, as `stages.20m.axes.optim.lr: [0.001] → [0.003]`."""
    old, new = flat(former.tree()), flat(now.tree())
    for settings in (old, new):  # a new folder may only add a launcher file; the caller compares the composed runs
        settings["overrides"] = split_folders(settings.get("overrides", []))[1]
    keys = (key for key in dict.fromkeys((*old, *new)) if not _RESOURCES.match(key))
    found = [key for key in keys if old.get(key) != new.get(key)]
    told = [f"{key}: {_shown(old, key)} → {_shown(new, key)}" for key in found]
    if not told and list(former.stages) != list(now.stages):
        told = [f"stages: {', '.join(former.stages)} → {', '.join(now.stages)}"]
    return told


def _shown(settings: Mapping[str, Any], key: str) -> str:
    return show(settings[key]) if key in settings else "absent"


# --- shape and types --------------------------------------------------------------------------------------------------


def _fault(error: Any) -> str:
    """One of pydantic's errors as a message with its dotted key."""
    parts = [str(part) for part in error["loc"]]
    key, kind, value = visible(".".join(parts)), error["type"], show(error["input"])
    if kind == "missing":
        return f"{key} is missing; {_EXAMPLES.get(parts[-1], f'set {parts[-1]}: VALUE')}"
    if kind in ("unexpected_keyword_argument", "extra_forbidden"):
        near = get_close_matches(parts[-1], _KEYS, n=1)
        return f"{key}: there is no such key{f'; did you mean {near[0]}?' if near else '; leave it out'}"
    if kind in ("dataclass_type", "dict_type"):
        return f"{key}={value} holds no keys; write KEY: VALUE below it"
    return f"{key}={value}: {error['msg'][0].lower()}{error['msg'][1:]}"


_EXAMPLES = {
    "name": "set name: NAME",
    "stages": "write the stages below stages:, each by its name",
    "top": "set top: NUMBER, the recipes that go on",
}
_KEYS = [key for cls in (CampaignDefinition, StageDefinition, Promotion) for key in fields_of(cls)]


# --- what fits together -----------------------------------------------------------------------------------------------


def _faults(campaign: CampaignDefinition) -> Iterator[str]:
    if not _NAME.fullmatch(campaign.name):
        yield f"name={campaign.name}: is a name of a folder; use letters, digits, - and _"
    if not campaign.stages:
        yield f"stages is empty; {_EXAMPLES['stages']}"
    yield from _override_faults("overrides", campaign.overrides)
    yield from _seed_faults("seeds", campaign.seeds)
    for name in campaign.stages:
        yield from _stage_faults(campaign, name)


def _stage_faults(campaign: CampaignDefinition, name: str) -> Iterator[str]:
    stage, key = campaign.stages[name], f"stages.{name}"
    if not _NAME.fullmatch(name) or name.startswith(SELECT):
        yield f"{key}: a stage is called by letters, digits, - and _, and not {SELECT}…, which is the job behind it"
    yield from _override_faults(f"{key}.overrides", stage.overrides)
    yield from _seed_faults(f"{key}.seeds", stage.seeds)
    if stage.seeds is None and campaign.seeds is None:
        yield f"{key}.seeds is missing; set seeds: [42] here or for the whole campaign"
    own = read_overrides(stage.overrides)
    inherited = campaign.inherited_keys(name)
    for axis, values in stage.axes.items():
        yield from _axis_faults(f"{key}.axes.{axis}", axis, values)
        if axis in inherited:
            yield f"{key}.axes.{axis} is promoted to this stage as well; leave it out of one of the two"
    for fixed in (*stage.axes, *inherited):
        if fixed in own.values or fixed in own.choices:
            yield f"{key}.overrides sets {fixed}, which varies here; leave one of them out"
    if not stage.axes and not inherited:
        yield f"{key}.axes is empty, and nothing is promoted to this stage; write KEY: [VALUES] below it"
    yield from _promotion_faults(campaign, name)


def _promotion_faults(campaign: CampaignDefinition, name: str) -> Iterator[str]:
    rule, key = campaign.stages[name].promote, f"stages.{name}.promote"
    is_last = campaign.next_stage(name) is None
    if rule is None:
        if not is_last:
            yield f"{key} is missing; set promote: {{top: NUMBER}}, the recipes that go on to the next stage"
        return
    if is_last:
        yield f"{key} has no effect, no stage follows; leave it out"
        return
    unknown = [k for k in rule.keys or () if k not in campaign.recipe_keys(name)]
    if unknown:
        yield f"{key}.keys names {', '.join(unknown)}; a recipe here has {', '.join(campaign.recipe_keys(name))}"
        return
    if rule.keys is not None and (not rule.keys or len(set(rule.keys)) < len(rule.keys)):
        yield f"{key}.keys={show(list(rule.keys))}: names each key once, and one at least"
    if rule.top > (most := len(campaign.possible_parts(name))):
        yield f"{key}.top={rule.top}: there are {most} recipes at most; set top to {most} or less"
    if rule.least > (most := campaign.max_recipes(name)):
        yield f"{key}.min_ok={rule.least}: there are {most} recipes at most; set min_ok to {most} or less"
    yield from _race_faults(campaign, name, rule)
    for tie in rule.ties:
        if setting_of(tie) not in leaves():
            yield f"{key}.ties names {tie}, which is no setting; did you mean {suggest_keys(tie) or 'optim.lr'}?"


def _race_faults(campaign: CampaignDefinition, name: str, rule: Promotion) -> Iterator[str]:
    key, looks = f"stages.{name}.promote", rule.seeds
    if looks is None:
        for only in ("tie", "risk", "carry", "noise", "noise_freedom"):
            if getattr(rule, only) is not None:
                yield f"{key}.{only} is for a race; set seeds: [3, 5, 8] beside it, the seeds of a recipe at every look"
        return
    if not looks or list(looks) != sorted(set(looks)):
        yield f"{key}.seeds={show(list(looks))}: are the seeds of a recipe at every look, which grow; set [3, 5, 8]"
    elif looks[0] == 1:
        yield f"{key}.seeds={show(list(looks))}: noise cannot be measured from one seed; begin with 2, better 3"
    elif len(named := campaign.seeds_of(name)) > looks[-1]:
        way = f"end with {len(named)}, or give the stage seeds of its own"
        yield f"{key}.seeds={show(list(looks))}: ends before the {len(named)} seeds that are named; {way}"
    if rule.tie is not None and not 0 < rule.tie < math.inf:
        yield f"{key}.tie={rule.tie}: is a difference in nats that is not worth a run; set one above 0, such as {TIE}"
    if rule.risk is not None and not 0 < rule.risk < 0.5:
        yield f"{key}.risk={rule.risk}: is the chance to lose one of the best; set one above 0 and below 0.5"
    if rule.noise is not None and not 0 < rule.noise < math.inf:
        yield f"{key}.noise={rule.noise}: is a standard deviation in nats; set one above 0, or leave it out"
    if rule.noise is None and rule.noise_freedom is not None:
        yield f"{key}.noise_freedom is that of noise; set noise too, or leave it out"
    if rule.carry is not None and rule.carry < rule.top:
        yield f"{key}.carry={rule.carry}: is less than top; set {rule.top} or more"
    if rule.keys is not None:
        yield f"{key}.keys: a race promotes whole recipes; leave keys out, or seeds"


def _axis_faults(key: str, axis: str, values: tuple[Any, ...]) -> Iterator[str]:
    if axis == "runtime.seed":
        yield f"{key}: seeds are no recipe; write them as seeds: {show(list(values))}"
    elif axis.startswith("run."):
        yield f"{key}: the campaign places its runs itself; leave it out"
    elif setting_of(axis) not in leaves() and axis not in group_choices() and axis not in nullable_branches():
        near = suggest_keys(axis)
        yield f"{key}: there is no setting or group {axis}{f'; did you mean {near}?' if near else '; leave it out'}"
    if not values:
        yield f"{key} has no values; write them in brackets: [A, B]"
    seen: list[Any] = []
    for value in values:
        if any(value == other and isinstance(value, bool) == isinstance(other, bool) for other in seen):
            yield f"{key} has {show(value)} twice; leave one of them out"
        seen.append(value)


def _override_faults(key: str, words: tuple[str, ...]) -> Iterator[str]:
    """Overrides that a campaign sets itself; everything else is told by the configurations of the runs."""
    request = read_overrides(words)
    for override in (*request.hydra, *request.values.values(), *request.choices.values()):
        if override.key == "runtime.seed":
            yield f"{key}: {override.text}: seeds are a list of their own; write seeds: [{override.value}]"
        elif override.key.startswith("run."):
            yield f"{key}: {override.text}: the campaign places its runs itself; leave it out"
        elif override.key.startswith(("hydra/launcher", "hydra.launcher")):
            yield f"{key}: {override.text}: select the launcher on the command line, and put its settings in resources"
        elif override.key == "sweep" or (override.is_hydra and not is_job_setting(override.key)):
            yield f"{key}: {override.text}: a campaign has axes of its own; leave it out"


def _seed_faults(key: str, seeds: tuple[int, ...] | None) -> Iterator[str]:
    if seeds is not None and (not seeds or len(set(seeds)) < len(seeds)):
        yield f"{key}={show(list(seeds))}: names each seed once, and one at least"
