"""`llama-c4 prepare`: the token cache that the run of a configuration needs. No torch."""

from __future__ import annotations

import shlex
from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import TYPE_CHECKING

from llama_c4.commands.command import Command, add_config_dir, add_overrides
from llama_c4.config.errors import ConfigError, DataError
from llama_c4.config.formatting import typed
from llama_c4.config.validation.exclusive_keys import ALTERNATIVES

if TYPE_CHECKING:
    from llama_c4.config.schema import RunConfig


def add_arguments(parser: ArgumentParser) -> None:
    add_overrides(parser)
    add_config_dir(parser)
    parser.add_argument("--verify", action="store_true", help="read and hash every shard of the cache")
    parser.add_argument(
        "--fixed-set",
        type=Path,
        metavar="FOLDER",
        help="write the first data.fixed_tokens targets as arrays with a digest, or check those that are there",
    )


def run(args: Namespace) -> int:
    from llama_c4.config.compose import compose_config

    config = compose_config(args.rest)
    _check_cut(args.rest, config)
    from llama_c4.api.preparation import run_preparation
    from llama_c4.data.preparation.prepare import exit_on_sigterm

    with exit_on_sigterm(owns_process=True):
        code = run_preparation(config, verify=args.verify, fixed_set=args.fixed_set, overrides=args.rest)
    if not args.verify:
        words = _within_cache(training_words(args.rest))
        print(f"train on it: {shlex.join(['llama-c4', 'train', *words])}", flush=True)
    return code


def _check_cut(overrides: list[str], config: RunConfig) -> None:
    """A training takes a cache however its files were cut; what prepares it cannot cut them anew."""
    from llama_c4.config.compose import read_values
    from llama_c4.config.overrides.parser import read_overrides

    key, found = "data.shard_tokens", config.data.shard_tokens
    wanted = read_values(read_overrides(overrides).values.values())[0].get(key, found)
    if wanted != found:
        raise DataError(
            f"{key}={wanted}: data.cache_dir={config.data.cache_dir} has shards of {found} tokens; leave it out, or "
            "name another data.cache_dir"
        )


def training_words(overrides: list[str]) -> list[str]:
    """The fewest words that train on the cache which these have prepared."""
    from llama_c4.config.compose import compose_config
    from llama_c4.config.identity import recipe_identity

    def reads(words: list[str]) -> object:
        try:
            config = compose_config(words)
        except ConfigError:
            return None
        return config.data.cache_dir, recipe_identity(config)

    place = f"data.cache_dir={typed(compose_config(overrides).data.cache_dir)}"
    own = [word for word in overrides if word.startswith(("data=", "data.", "model.vocab_size="))]
    others = [word for word in overrides if word not in own]
    wanted, ways = reads(overrides), []
    for first in ([place], []):  # the folder says the rest, or the usual folder is meant
        words = [*others, *first, *(word for word in own if not (first and word.startswith("data.cache_dir=")))]
        for word in own:
            fewer = [other for other in words if other != word]
            words = fewer if reads(fewer) == wanted else words
        ways.append(words)
    return min((words for words in ways if reads(words) == wanted), key=lambda words: len(" ".join(words)))


def _within_cache(words: list[str]) -> list[str]:
    """The words of a training, with a budget that the cache can feed where theirs is larger, and a recipe for it."""
    from llama_c4.config.compose import compose_config
    from llama_c4.config.workers import dealt_workers
    from llama_c4.data.cache import TokenCache
    from llama_c4.data.cache_match import usable_blocks
    from llama_c4.run.estimate import plan_of

    config = compose_config(words)
    if config.data.fixed_tokens is not None:  # every pass is over the set, which the cache holds
        return words
    cache, length = TokenCache.open(Path(config.data.cache_dir)), config.model.context_length
    workers = dealt_workers(config.topology)
    usable = usable_blocks(cache, config.data, length)
    if not usable and cache.train.num_blocks(length):  # less than a group of the usual loader
        words = [*words, "loader=v1"]
        config = compose_config(words)
        usable = usable_blocks(cache, config.data, length)
    usable -= usable % workers
    try:
        if not usable or plan_of(config).total_blocks <= usable:
            return words
    except ConfigError:  # which the training tells
        return words
    others = [word for word in words if word.partition("=")[0] not in ALTERNATIVES["the budget"]]
    fitting = [*others, f"training.total_tokens={usable * length}"]
    batch, warmup = config.training.batch_tokens // length, config.lr_schedule.warmup_steps
    if warmup is None or warmup * batch <= usable // 2:
        return fitting
    # So little text needs a warm-up of its own, and batches that leave it a hundred updates.
    smaller = min(batch, max(1, usable // 100 // workers) * workers) * length
    recipe = {"training.batch_tokens": smaller, "lr_schedule.warmup_fraction": 0.05}
    typed_too = {word.partition("=")[0] for word in others} & {*recipe, "lr_schedule.warmup_steps"}
    return fitting if typed_too else [*fitting, *(f"{key}={value}" for key, value in recipe.items())]


COMMANDS = [
    Command(
        "prepare",
        "make the token cache of a configuration, or check it",
        [
            "llama-c4 prepare experiment=demo",
            "llama-c4 prepare model=50m",
            "llama-c4 prepare --verify data=sample model=tiny",
        ],
        add_arguments,
        run,
    )
]
