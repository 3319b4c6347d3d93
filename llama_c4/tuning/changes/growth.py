"""Merge a request into a study's definition. No arm or stage is removed, and a new study grows from an empty one."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from llama_c4.config.conf_files import CONFIG_DIR, split_config_dirs
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import recipe_identity
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.launch.campaign.candidates import deduplicate_overrides
from llama_c4.launch.campaign.definition import check_command_line, parse_definition
from llama_c4.launch.campaign.paths import DEFINITION_FILE
from llama_c4.launch.campaign.schema import CampaignDefinition, Search
from llama_c4.results.runs.run_summary import is_recipe_key
from llama_c4.results.scaling.observations import LR_KEY
from llama_c4.run.compose import compose_config
from llama_c4.tuning.arms import combine_overrides
from llama_c4.tuning.deeper_study import is_edited, list_superseding_keys
from llama_c4.tuning.request import DEFAULT_ARM, SIZE_KEYS, StudyRequest, parse_key, parse_value, spell_arm, to_name
from llama_c4.tuning.size_lists import check_size_lists, keep_longer_lists, select_size, split_size_list
from llama_c4.tuning.size_names import is_numbered
from llama_c4.tuning.templates import BUDGET_KEYS, is_group_rate

TUNING_SEED = 42
NEW_FOLDER_HINT = "start another study in a new --folder"
_OPTIMIZER_KEYS = ("optim", "optim._target_")
_BUDGET_UNITS = dict(zip(BUDGET_KEYS, ("tpp", "tokens", "updates"), strict=True))


class Growth:
    """The definition that results from a request.

    Attributes:
        definition: The grown study.
        named_arms: The study's names of the arms that the request names; all arms if it names none.
        named_stages: The same for the stages.
        may_change_recipes: The overrides of all runs have changed, so even the arms that are not named need a check.
        may_change_searches: The request has changed something that the stored arms' searches depend on.
        notes: Statements about what was taken from the stored study instead of the request.
    """

    def __init__(
        self,
        stored: CampaignDefinition | None,
        request: StudyRequest,
        run_overrides: Sequence[str],
        *,
        keeps_overrides: bool = True,
    ) -> None:
        """Merge a request, and raise ConfigError if the result is invalid. growth_checks.py compares it with the study.

        Args:
            run_overrides: The request's overrides that apply to all runs.
            keeps_overrides: Also apply the stored overrides that the request omits.
        """
        self.notes: list[str] = []
        self._request = request
        self._tree = stored.to_dict() if stored else _start_tree(request)
        self._stages: dict[str, dict[str, Any]] = self._tree["stages"]
        self._arms: dict[str, list[str]] = self._tree["arms"]
        self._seeds: dict[str, dict[str, list[int]]] = {}  # stage → arm → the seeds of its confirmation
        if stored is not None:
            for name in stored.stages:
                self._seeds[name] = {arm: list(seeds) for arm, seeds in stored.list_arms(name).items()}
            if request.file is not None and not is_edited(request.file_text):
                self._omit_superseding_keys(stored)
            self._merge_search()
            self._push_down_listed_keys()

        longer_budgets = self._list_longer_budgets()
        shared_overrides = list(run_overrides)
        if len(longer_budgets) < len(request.budgets):  # the request also names the study's first budget
            shared_overrides.append(request.budgets[0])
        _, earlier_overrides = split_config_dirs(self._tree["overrides"])
        self._merge_overrides(shared_overrides, keeps_overrides=keeps_overrides)
        _, merged_overrides = split_config_dirs(self._tree["overrides"])
        changed_overrides = set(earlier_overrides) ^ set(merged_overrides)
        self.may_change_recipes = any(is_recipe_key(parse_key(text)) for text in changed_overrides)

        arm_names = self._merge_arms()
        named_stages = self._merge_stages()
        if request.file is None:
            named_stages = self._merge_budgets(list(named_stages), longer_budgets)
        self._sort_stages()
        self._merge_seeds(named_stages, arm_names)
        self.named_stages = list(named_stages)
        self.named_arms = list(arm_names.values() or self._arms)
        self.definition = parse_definition(self._tree, source="tune", check_size=True)
        check_command_line(self.definition, run_overrides)
        check_size_lists(self.definition)
        has_other_searches = stored is not None and not _keeps_searches(stored, self.definition)
        self.may_change_searches = self.may_change_recipes or has_other_searches

    def _omit_superseding_keys(self, stored: CampaignDefinition) -> None:
        """Remove `list_superseding_keys` from an unedited deeper.yaml's request. The stored arms keep their values."""
        request = self._request
        starts = {arm: _parse(overrides) for arm, overrides in request.arms.items()}
        superseding_keys = list_superseding_keys(request.search["keys"], starts, stored)
        if not superseding_keys:
            return
        arms = dict(request.arms)
        for arm in arms.keys() & stored.arms.keys():
            others = [text for text in arms[arm] if parse_key(text) not in superseding_keys]
            kept = [text for text in (*stored.overrides, *stored.arms[arm]) if parse_key(text) in superseding_keys]
            arms[arm] = replace_overrides(others, kept)
        keys = [key for key in request.search["keys"] if key not in superseding_keys]
        self._request = replace(request, arms=arms, search={**request.search, "keys": keys})
        self.notes.append(
            f"keeps {', '.join(superseding_keys)} untuned, as when it started. To search more, use a new --folder, or "
            f"give this study's --folder with --search {','.join(superseding_keys)} instead of the file, "
            "which supersedes runs"
        )

    def _merge_search(self) -> None:
        """Add the requested seeds, keys and bounds, and replace the other options. A file replaces keys and bounds."""
        search = self._tree["search"]
        requested = dict(self._request.search)
        file = self._request.file
        keys = _unite(search["keys"], requested.get("keys", ()))
        bounds = search["bounds"] | requested.get("bounds", {})
        if file is not None:
            self._tree["seeds"] = list(file.seeds or ())
            keys = [key for key in keys if key in requested.get("keys", keys)]
            bounds = {key: value for key, value in requested.get("bounds", bounds).items() if key in keys}
        elif omitted := [key for key in keys if key not in requested.get("keys", keys)]:
            self.notes.append(f"keeps searching {', '.join(omitted)}; to stop that, edit the study's {DEFINITION_FILE}")
        if requested.get("interactions") and not search.get("interactions"):
            # Every deeper.yaml has this rule, and must also extend a deeper study that has started without it.
            del requested["interactions"]
            self.notes.append("keeps its rule, search.interactions=false; only a study in a new --folder can change it")
        seeds = _unite(search["seeds"], requested.get("seeds", ()))
        search |= requested | {"keys": keys, "bounds": bounds, "seeds": seeds}

    def _push_down_listed_keys(self) -> None:
        """Move a shared override that is now a list, as `model=20m` in `model=20m,50m`, to the stored sizes or arms."""
        listed = [text for text in self._tree["overrides"] if parse_key(text) in self._request.listed_keys]
        self._tree["overrides"] = [text for text in self._tree["overrides"] if text not in listed]
        last_per_key = deduplicate_overrides(tuple(listed))
        of_sizes = [text for text in last_per_key if parse_key(text) in SIZE_KEYS]
        of_arms = [text for text in last_per_key if text not in of_sizes]
        for stage in self._stages.values():
            stage["overrides"] = replace_overrides(of_sizes, stage["overrides"])
        for name, overrides in self._arms.items():
            self._arms[name] = replace_overrides(of_arms, overrides)

    def _list_longer_budgets(self) -> list[str]:
        """List the requested token budgets without the study's first, which is an override of all runs."""
        budgets = list(self._request.budgets)
        if len(budgets) > 1:
            values = [parse_value(text) for text in budgets]
            are_numbers = all(isinstance(value, int | float) for value in values)
            if not are_numbers or values != sorted(set(values)):
                key = parse_key(budgets[0])
                raise ConfigError(f"{key}={','.join(map(str, values))}: expected numbers in ascending order.")
        if budgets and not any(self._find_longer_stage(size, budgets[0]) for size in self._list_sizes()):
            return budgets[1:]
        return budgets

    def _merge_overrides(self, run_overrides: Sequence[str], *, keeps_overrides: bool) -> None:
        if self._request.file is not None:  # its overrides start with the command's config folders
            self._tree["overrides"] = replace_overrides(self._request.file.overrides, run_overrides)
            return
        stored_dirs, stored = split_config_dirs(self._tree["overrides"] if keeps_overrides else [])
        config_dirs = [f"{CONFIG_DIR}={folder}" for folder in read_overrides(self._request.overrides).folders]
        merged = replace_overrides(stored, run_overrides)
        self._tree["overrides"] = [*(config_dirs or stored_dirs), *merged]
        if kept := [text for text in merged if text not in run_overrides]:
            self.notes.append(f"keeps the study's overrides {' '.join(kept)}")

    def _identify(self, stage_overrides: Sequence[str], arm_overrides: Sequence[str]) -> str:
        all_arms = [select_size(texts, 0) for texts in (*self._arms.values(), *self._request.arms.values())]
        shared = [*self._tree["overrides"], *stage_overrides]
        overrides = combine_overrides(shared, select_size(arm_overrides, 0), all_arms)
        size_lists = sorted(text for text in arm_overrides if len(split_size_list(text)) > 1)
        config = compose_config(deduplicate_overrides(tuple(overrides)))
        cache_dir = Path(config.data.cache_dir).absolute()  # a recipe omits local files
        return f"{recipe_identity(config)} {cache_dir} {size_lists}"

    def _merge_arms(self) -> dict[str, str]:
        """Add the new arms, and return each requested arm's name → its name in the study."""
        requested = self._request.arms
        if not self._arms:
            first_arms = requested or {DEFAULT_ARM: []}
            for name, texts in first_arms.items():
                self._arms[name] = list(texts)
            return {name: name for name in requested}
        smallest = next(iter(self._stages.values()))["overrides"]
        known = {name: name for name in requested if name in self._arms}
        for name in self._arms.keys() - requested.keys():
            if (spelling := spell_arm(name)) in requested:
                known.setdefault(spelling, name)
        identify = partial(self._identify, smallest)
        matches = _match(requested, self._arms, known, identify)
        without_starts = {name: self._split_off_starts(texts)[1] for name, texts in self._arms.items()}
        matches = _match(requested, without_starts, matches, identify)
        names = {name: matches.get(name, name) for name in requested}
        baseline = next(iter(self._arms))
        first = next(iter(names.values()), baseline)
        if len(names) > 1 and first != baseline:
            raise ConfigError(describe_other_baseline(first, baseline))
        for name, stored_name in names.items():
            overrides = requested[name]
            if self._request.file is None:
                overrides = keep_longer_lists(
                    overrides, self._arms.get(stored_name, ()), num_sizes=len(self._request.stages)
                )
            self._arms[stored_name] = [*overrides, *self._list_kept_starts(stored_name, overrides)]
            if name not in (stored_name, spell_arm(stored_name)):
                self.notes.append(f"{name} is the study's arm {stored_name}; `report --label` renames arms")
        self._note_kept_starts({stored_name: requested[name] for name, stored_name in names.items()})
        return names

    def _split_off_starts(self, overrides: Sequence[str]) -> tuple[list[str], list[str]]:
        """Split an arm's overrides into its starts, including the rates of groups that follow one, and the others."""
        keys = [parse_key(text) for text in overrides]
        zero_keys = {key for key, value in _parse(overrides).items() if value == 0}  # these are not searched
        start_keys = (set(keys) - zero_keys) & set(self._tree["search"]["keys"])
        if LR_KEY in start_keys:
            start_keys.update(filter(is_group_rate, keys))
        starts = [text for text in overrides if parse_key(text) in start_keys]
        return starts, [text for text in overrides if text not in starts]

    def _list_kept_starts(self, arm: str, requested: Sequence[str]) -> list[str]:
        """List the stored starts that a command omits. They stay unless it gives the arm another optimizer."""
        stored = self._arms.get(arm, [])
        has_same_optimizer = all(_parse(stored).get(key) == _parse(requested).get(key) for key in _OPTIMIZER_KEYS)
        if self._request.file is not None or not has_same_optimizer:
            return []
        starts, _ = self._split_off_starts(stored)
        given_keys = set(map(parse_key, requested))
        if any(key == LR_KEY or is_group_rate(key) for key in given_keys):  # these rates have a fixed ratio
            given_keys.update(key for key in map(parse_key, starts) if key == LR_KEY or is_group_rate(key))
        return [text for text in starts if parse_key(text) not in given_keys]

    def _note_kept_starts(self, requested: Mapping[str, Sequence[str]]) -> None:
        kept = []
        for arm, overrides in self._arms.items():
            starts, _ = self._split_off_starts(overrides)
            starts = [text for text in starts if not text.startswith("~")]
            if omitted := [text for text in starts if text not in requested.get(arm, ())]:
                kept.append(f"{' '.join(omitted)} for {arm}")
        if kept:
            self.notes.append(
                f"keeps the starts {'; '.join(kept)}. They override config files and the overrides of all runs, until "
                f"you remove them from the study's {DEFINITION_FILE}"
            )

    def _list_sizes(self) -> list[str]:
        return [name for name, stage in self._stages.items() if not stage.get("longer_than")]

    def _merge_stages(self) -> dict[str, Mapping[str, Any]]:
        """Add the new stages, and return the study's name of each requested stage → its requested entries."""
        requested = self._request.stages
        if not requested:
            if not self._stages:
                self._stages["size-1"] = {"overrides": []}
            return {name: {} for name in self._list_sizes()}
        baseline = next(iter(self._arms.values()))
        known = {name: name for name in requested if name in self._stages and not is_numbered(name)}
        new_overrides = {name: stage["overrides"] for name, stage in requested.items()}
        stored_overrides = {name: stage["overrides"] for name, stage in self._stages.items()}
        names = _match(new_overrides, stored_overrides, known, lambda overrides: self._identify(overrides, baseline))

        for name, stage in requested.items():
            if name not in names:
                shorter = names.get(stage.get("longer_than") or "")
                new_name = name
                number = len(self._list_sizes())
                while new_name in self._stages:
                    number += 1
                    new_name = f"size-{number}"
                names[name] = new_name
                self._stages[new_name] = {"longer_than": shorter}
            self._stages[names[name]] |= {
                "overrides": list(stage["overrides"]),
                "resources": stage.get("resources", {}),
            }
        return {names[name]: stage for name, stage in requested.items()}

    def _list_chain(self, size: str) -> list[str]:
        """List a size's stages by their token budget."""
        chain = [size]
        for name, stage in self._stages.items():
            if stage.get("longer_than") == chain[-1]:
                chain.append(name)
        return chain

    def _get_budget(self, stage: str) -> list[str]:
        return [text for text in self._stages[stage]["overrides"] if parse_key(text) in BUDGET_KEYS]

    def _find_longer_stage(self, size: str, budget: str) -> str | None:
        longer_stages = self._list_chain(size)[1:]
        for name in longer_stages:
            if _parse(self._get_budget(name)) == _parse([budget]):
                return name
        return None

    def _merge_budgets(self, sizes: Sequence[str], longer_budgets: Sequence[str]) -> dict[str, Mapping[str, Any]]:
        """Add the stages of larger token budgets to some sizes, and return the stages that the request names."""
        named = []
        for size in sizes:
            if self._request.budgets:
                named += [self._add_budget(size, budget) for budget in longer_budgets]
                requests_first_budget = len(longer_budgets) < len(self._request.budgets)
                if requests_first_budget:
                    named.append(size)
                continue
            previous = self._find_predecessor(size)
            if size not in self._seeds and previous is not None:  # a new size takes the budgets of the size before it
                for stage in self._list_chain(previous)[1:]:
                    for budget in self._get_budget(stage):
                        self._add_budget(size, budget)
            named += self._list_chain(size)
        return {name: {} for name in named}

    def _add_budget(self, size: str, budget: str) -> str:
        """Return the name of a size's stage with a larger token budget, which is added if it is new."""
        if existing := self._find_longer_stage(size, budget):
            return existing
        unit = _BUDGET_UNITS[parse_key(budget)]
        name = to_name(f"{size}-{unit}{parse_value(budget):.15g}")  # such as 20m-tpp80
        overrides = replace_overrides(self._stages[size]["overrides"], [budget])
        self._stages[name] = {"overrides": overrides, "longer_than": self._list_chain(size)[-1]}
        return name

    def _find_predecessor(self, stage: str) -> str | None:
        if shorter := self._stages[stage].get("longer_than"):
            return str(shorter)
        sizes = self._list_sizes()
        return sizes[sizes.index(stage) - 1] if stage != sizes[0] else None

    def _sort_stages(self) -> None:
        """Order the stages by token budget and then by size, whichever was added first."""
        positions = {}
        for size_index, size in enumerate(self._list_sizes()):
            for budget_index, name in enumerate(self._list_chain(size)):
                positions[name] = (budget_index, size_index)
        if inserted := [name for name in self._stages if name not in positions]:
            raise ConfigError(
                f"stages.{inserted[0]}: a larger token budget of the study already starts from the same optimum. Add "
                f"only larger budgets, or {NEW_FOLDER_HINT}."
            )
        self._stages = {name: self._stages[name] for name in sorted(positions, key=positions.__getitem__)}
        self._tree["stages"] = self._stages

    def _merge_seeds(self, named_stages: Mapping[str, Mapping[str, Any]], arm_names: Mapping[str, str]) -> None:
        """Add the named arms and seeds to the named stages. The other arms and stages stay as they are."""
        all_seeds = self._tree["search"]["seeds"]
        given_seeds = self._request.search.get("seeds", [])
        baseline = next(iter(self._arms))
        for stage in self._stages:
            is_new = stage not in self._seeds
            is_extended = stage in named_stages and bool(arm_names or given_seeds)
            if not (is_new or is_extended):
                continue
            present = self._seeds.setdefault(stage, {})
            if listed := named_stages.get(stage, {}).get("arms"):  # a campaign file
                requested = {arm_names[arm]: seeds for arm, seeds in listed.items()}
            else:
                inherited = self._seeds.get(self._find_predecessor(stage) or "", {})
                if arm_names:
                    arms = list(arm_names.values())
                elif present:
                    arms = list(present)
                else:
                    arms = list(inherited)
                stage_seeds = _unite(present.get(baseline, all_seeds), given_seeds)
                requested = dict.fromkeys([baseline, *arms], stage_seeds)
            for arm, seeds in requested.items():
                present[arm] = _unite(present.get(arm, []), seeds)
                earlier = self._find_predecessor(stage)
                while earlier is not None:  # its search starts from the optima of the earlier stages
                    self._seeds[earlier].setdefault(arm, self._seeds[earlier][baseline])
                    earlier = self._find_predecessor(earlier)

        # A stage lists its arms only if it does not run all arms with all seeds.
        default = dict.fromkeys(self._arms, all_seeds)
        for stage, entries in self._stages.items():
            entries["arms"] = None if self._seeds[stage] == default else self._seeds[stage]


def _start_tree(request: StudyRequest) -> dict[str, Any]:
    """Build the entries of a new definition that has no stages or arms yet."""
    search = {"seeds": list(Search().seeds), **request.search}
    tuning_seed = TUNING_SEED
    while tuning_seed in search["seeds"]:
        tuning_seed += 1
    seeds = request.file.seeds if request.file else [tuning_seed]
    return {"name": request.name, "overrides": [], "seeds": seeds, "arms": {}, "search": search, "stages": {}}


def _keeps_searches(old: CampaignDefinition, new: CampaignDefinition) -> bool:
    """Check whether the searched settings, their bounds and the overrides of the old arms are unchanged."""
    assert old.search is not None and new.search is not None
    has_same_axes = (old.search.keys, old.search.bounds) == (new.search.keys, new.search.bounds)
    return has_same_axes and all(new.arms[arm] == overrides for arm, overrides in old.arms.items())


def describe_other_baseline(first_arm: str, baseline: str) -> str:
    return (
        f"the first arm is {first_arm}, but the study's baseline is {baseline}, whose token counts and settings the "
        f"other arms have taken. List {baseline} first, and choose another reference with `report --arms`, or "
        f"{NEW_FOLDER_HINT}."
    )


def _unite[Item](first: Sequence[Item], second: Sequence[Item]) -> list[Item]:
    return list(dict.fromkeys([*first, *second]))


def replace_overrides(earlier: Sequence[str], later: Sequence[str]) -> list[str]:
    """Append overrides, and drop the earlier ones of the same keys or of keys that they exclude."""
    replaced_keys = {*map(parse_key, later), *read_overrides(later).keys_to_unset}
    kept = [text for text in earlier if parse_key(text) not in replaced_keys]
    return [*kept, *later]


def _parse(overrides: Sequence[str]) -> dict[str, Any]:
    """Return key → value, so that neither the order of overrides nor the spelling of a number matters."""
    return {override.key: override.parse_value() for override in read_overrides(overrides).task}


def _match(
    requested: Mapping[str, Sequence[str]],
    stored: Mapping[str, Sequence[str]],
    known: Mapping[str, str],
    identify: Callable[[Sequence[str]], str],
) -> dict[str, str]:
    """Pair requested arms or sizes with the stored ones that have the same overrides or else the same recipe.

    Args:
        requested: Name → overrides, as is `stored`.
        known: The pairs that are already known, as requested name → stored name. The result includes them.
        identify: Computes the identity of the recipe that some overrides give.
    """
    matches = dict(known)
    # Two passes, so that equal overrides take precedence over equal recipes. Each stored name is paired only once.
    describers: list[Callable[[Sequence[str]], object]] = [_parse, identify]
    for describe in describers:
        for name, overrides in requested.items():
            unmatched = [other for other in stored if other not in matches.values()]
            if name in matches or not unmatched:
                continue
            description = describe(overrides)
            for other in unmatched:
                with suppress(ConfigError):  # the user may have deleted the files of an abandoned arm
                    if describe(stored[other]) == description:
                        matches[name] = other
                        break
    return matches
