"""Before a run: whether it is finished, its prepared tokens, or every reason why they would not do. No torch."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fractions import Fraction
from functools import cache, partial
from pathlib import Path
from typing import Any

from llama_c4.checkpoint.paths import CONFIG_FILE
from llama_c4.checkpoint.run_folder import RESULT_FILE, check_same_run, check_usable
from llama_c4.config.compose import compose_config, load_config, words_of_cache
from llama_c4.config.conf_files import group_choices
from llama_c4.config.errors import ConfigError, DataError, UserError
from llama_c4.config.fields import leaves
from llama_c4.config.identity import recipe_differences, run_folder
from llama_c4.config.overrides.from_config import override
from llama_c4.config.schema import RunConfig
from llama_c4.config.validation.exclusive_keys import ALTERNATIVES
from llama_c4.config.workers import dealt_workers
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import (
    OTHER_SETTINGS,
    capacity_fault,
    check_cache,
    check_document_token,
    taken_on_trust,
)
from llama_c4.data.cache_summary import split_warnings
from llama_c4.optim.lr_schedule import last_extensible_target
from llama_c4.run.estimate import plan_of
from llama_c4.run.loggers import check_loggers
from llama_c4.runtime.torchrun_env import own_place
from llama_c4.training_plan import TrainingPlan

TOTAL = "training.total_tokens"
ANEW = "; then this prepares it: "
NEEDLESS = ("optim", "lr_schedule", "runtime", "evaluation", "dynamics", "logging", "logger", "run.", "training.rescue")
"""How words begin that have no part in what a run reads."""


@dataclass(frozen=True)
class Prepared:
    """What a run goes through and what it reads."""

    plan: TrainingPlan
    cache: TokenCache


def is_finished(config: RunConfig, place: Path) -> bool:
    """Whether a folder holds this very run, finished; changes nothing. Raises CheckpointError where it may not run."""
    check_usable(place)
    if not (place / CONFIG_FILE).exists():
        return False
    return check_same_run(
        place,
        lambda saved: recipe_differences(load_config(saved), config),
        on_finished=config.run.on_finished,
        extend=config.training.extend,
        can_extend=lambda saved: can_extend(saved, config),
    )


def can_extend(saved: Path, config: RunConfig) -> bool:
    """Whether the run of a config.yaml could go on to the budget of another configuration of its recipe."""
    try:
        former = load_config(saved, ["training.extend=true"])
    except ConfigError:
        return False
    total, batch = plan_of(former).total_targets, former.training.batch_tokens
    has_decayed = (saved.parent / RESULT_FILE).exists() and total != last_extensible_target(
        former.lr_schedule, batch_tokens=batch, total_targets=total
    )
    return total < plan_of(config).total_targets and not has_decayed


def is_done(config: RunConfig) -> bool:
    """Whether nothing is left to do of a run; why another one cannot start is told later."""
    try:
        return config.run.on_finished != "restart" and is_finished(config, run_folder(config))
    except UserError:
        return False


def prepared(config: RunConfig, overrides: Sequence[str]) -> Prepared:
    """The plan of a run and the token cache that can feed all of it.

    Args:
        config: Of the run.
        overrides: What it was composed of, for the commands in messages.
    Raises:
        ConfigError: As `plan_of` and `check_loggers`.
        DataError: As `cache_of`, or the cache is too small. Names the command that prepares what is missing.
    """
    check_loggers(config.logging)
    plan = plan_of(config)
    # As a user types them: jobs of a sweep have signs and quotes of Hydra's grammar.
    words = [re.sub(r"='(?!null')([\w./:-]+)'$", r"=\1", _drop_plus(word)) for word in overrides]
    command = _prepare(words)
    try:
        work = Prepared(plan, _enough(config, plan, words, command=command))
    except DataError as error:
        is_other = OTHER_SETTINGS in str(error)
        way = preparation(words, {"data.cache_dir": _place_beside(config)} if is_other else {})
        raise DataError(str(error).replace(command, way)) from None
    typed = {word.partition("=")[0] for word in words}
    if typed & {"data.files", "data.tokenizer"} or "data.cache_dir" not in typed:  # the folder alone: as it is
        for line in taken_on_trust(work.cache, config.data):
            _tell(line)
    for warning in split_warnings(work.cache):
        _tell(f"warning: {warning}")
    return work


def _drop_plus(text: str) -> str:
    """Remove `+` from an override unless it is required, as it is for custom groups and variables."""
    return text.lstrip("+") if text.lstrip("+").partition("=")[0] in {*leaves(), *group_choices()} else text


@cache
def _tell(line: str) -> None:
    """Once, however many runs of a sweep it is about, and by the first of the processes that train one model."""
    if own_place().rank == 0:
        print(line, file=sys.stderr, flush=True)


def _place_beside(config: RunConfig) -> str:
    """A folder beside that of another cache, which is free or holds the cache of this configuration."""
    number = 1
    while True:
        place = f"{config.data.cache_dir}-{(number := number + 1)}"
        with suppress(DataError):
            if Path(place).exists():
                check_cache(TokenCache.open(place), config.data, vocab_size=config.model.vocab_size)
            return place


def _prepare(words: list[str]) -> str:
    return shlex.join(["llama-c4", "prepare", *words])


def preparation(words: Sequence[str], changes: Mapping[str, Any]) -> str:
    """The command that prepares the cache of a run, with some of its keys changed.

    Args:
        words: Overrides of the run, as typed.
        changes: Dotted key → value.
    """
    kept = [word for word in _needed([*words]) if word.partition("=")[0] not in changes]
    more = [override(key, value) for key, value in changes.items()]
    if "data.cache_dir" not in changes:
        return _prepare([*kept, *more])
    # In another folder lies no cache yet that would describe itself.
    told = [word.lstrip("+") for word in words_of_cache(words)]
    told = [word for word in told if word.partition("=")[0] not in changes]
    wanted = compose_config([*kept, *told, *more])
    for word in told:
        fewer = [other for other in told if other != word]
        with suppress(ConfigError):
            told = fewer if compose_config([*kept, *fewer, *more]) == wanted else told
    return _prepare([*kept, *told, *more])


def _needed(words: list[str]) -> list[str]:
    """Overrides of a run without those that change nothing of its tokens, of a repeated key the last one."""
    words = [*{word if word.startswith("--") else word.partition("=")[0]: word for word in words}.values()]
    fewer = [word for word in words if not word.startswith(NEEDLESS)]
    try:
        configs = [compose_config(each) for each in (words, fewer)]
        needs = [(config.data, config.model, plan_of(config).total_blocks) for config in configs]
    except ConfigError:  # one needs another, or a sweep's file all that it varies
        return words
    return fewer if needs[0] == needs[1] else words


def _enough(config: RunConfig, plan: TrainingPlan, overrides: Sequence[str], *, command: str) -> TokenCache:
    """The cache of a run. Raises DataError as `prepared`."""
    cache = cache_of(config, command=command)
    fault = capacity_fault(
        cache,
        config.data,
        needed_blocks=plan.total_blocks,
        context_length=config.model.context_length,
        num_workers=dealt_workers(config.topology),
        budget=" ".join([*_other_budgets(overrides), TOTAL]),
        budget_times=_budget_times(overrides, plan.total_targets),
        command=partial(preparation, overrides),
    )
    if fault is not None:
        raise DataError(fault)
    return cache


def cache_of(config: RunConfig, *, command: str | None = None) -> TokenCache:
    """The prepared cache, checked to be the one that the configuration describes.

    Args:
        config: Of the run.
        command: That prepares it, for messages.
    Raises:
        DataError: It is missing, incomplete, damaged, of another source, tokenizer or vocabulary, or ends its documents
            with another token than the model expects.
    """
    try:
        cache = TokenCache.open(Path(config.data.cache_dir), command=command)
        check_cache(cache, config.data, vocab_size=config.model.vocab_size)
    except DataError as error:
        if command is None or command in str(error):
            raise
        raise DataError(f"{error}{ANEW}{command}") from None
    check_document_token(cache, config.model)  # another cache would be no way out
    return cache


def _budget_times(overrides: Sequence[str], total: int) -> Fraction | int:
    """How often a budget counts that is typed behind the overrides of a run: a control takes it for the other run's."""
    if not any(word.lstrip("+").startswith("control=") for word in overrides):
        return 1
    budget = [*_other_budgets(overrides), f"{TOTAL}={total}"]
    return Fraction(compose_config([*overrides, *budget]).training.total_tokens or total, total)


def _other_budgets(overrides: Sequence[str]) -> list[str]:
    """What takes back the budgets that are typed otherwise than in targets."""
    typed = {word.lstrip("+").partition("=")[0] for word in overrides}
    return [f"{key}=null" for key in ALTERNATIVES["the budget"] if key in typed and key != TOTAL]
