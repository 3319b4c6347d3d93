"""`llama-c4 prepare`: build the token cache of a configuration. Does not import torch."""

import shlex
from argparse import ArgumentParser, Namespace
from pathlib import Path

from llama_c4.commands.command import Command, add_config_dir, add_overrides, add_saved_config
from llama_c4.config.errors import ConfigError, DataError
from llama_c4.config.formatting import parse_path, to_hydra_value
from llama_c4.log import get_logger
lazy from llama_c4.config.composition.hydra_compose import compose_command
lazy from llama_c4.config.identity import recipe_identity
lazy from llama_c4.config.overrides.parser import read_overrides, read_values
lazy from llama_c4.config.pretrained.hub import forbid_downloads
lazy from llama_c4.config.schema import RunConfig
lazy from llama_c4.config.validation.exclusive_keys import EXCLUSIVE_KEYS
lazy from llama_c4.data.cache import TokenCache
lazy from llama_c4.data.cache_match import check_evaluation_splits, count_usable_sequences
lazy from llama_c4.data.preparation.prepare import exit_on_sigterm
lazy from llama_c4.run.checks.data import compute_budget_multiplier
lazy from llama_c4.run.checks.estimate import build_run_plan
lazy from llama_c4.run.compose import compose_config
lazy from llama_c4.run.preparation import run_preparation

logger = get_logger(__name__)

_SUGGESTED_PROCESSES = 8
_MIN_JOB_GIB = 8


def add_arguments(parser: ArgumentParser) -> None:
    add_overrides(parser)
    add_config_dir(parser)
    add_saved_config(parser)
    parser.add_argument("--verify", action="store_true", help="verify the checksum of every shard of the cache")
    parser.add_argument(
        "--fixed-set",
        type=parse_path,
        metavar="FOLDER",
        help="save the fixed training subset (data.fixed_tokens) as checksummed arrays, or verify a saved one",
    )


def run(args: Namespace) -> int:
    config = compose_config(args.rest)
    _check_shard_size(args.rest, config)
    overrides = _drop_launcher(args.rest, config)
    _warn_of_ignored_launcher(args, overrides, config)

    with exit_on_sigterm(owns_process=True):
        exit_code = run_preparation(config, verify=args.verify, fixed_set=args.fixed_set, overrides=args.rest)
    if config.data.is_evaluation_only:
        cache_override = f"data.cache_dir={to_hydra_value(config.data.cache_dir)}"
        logger.info(f"evaluate on it: {shlex.join(['llama-c4', 'evaluate', 'RUN', cache_override])}")
    elif not args.verify:
        cache = TokenCache.open(config.data.cache_dir)
        if read_overrides(overrides).saved_config is None:  # an exported study's config may lack `evaluation`
            check_evaluation_splits(cache, config.evaluation, context_length=config.model.context_length)
        train_overrides = _fit_budget_to_cache(minimize_overrides(overrides))
        if _list_launcher_overrides(overrides):
            train_overrides.insert(0, "-m")
        train_command = shlex.join(["llama-c4", "train", *train_overrides])
        logger.info(f"repeat the command that needed this cache, or start a new run: {train_command}")
    return exit_code


def _list_launcher_overrides(overrides: list[str]) -> list[str]:
    hydra_overrides = read_overrides(overrides).hydra
    return [item.text for item in hydra_overrides if item.key.startswith(("hydra/launcher", "hydra.launcher"))]


def _drop_launcher(overrides: list[str], config: RunConfig) -> list[str]:
    """Remove the launcher's overrides, unless its config file also changes the data or the recipe."""
    launcher_overrides = _list_launcher_overrides(overrides)
    if not launcher_overrides:
        return overrides
    other_overrides = [arg for arg in overrides if arg not in launcher_overrides]
    try:
        other_config = compose_config(other_overrides)
    except ConfigError:
        return overrides
    is_equivalent = other_config.data == config.data and recipe_identity(other_config) == recipe_identity(config)
    return other_overrides if is_equivalent else overrides


def _warn_of_ignored_launcher(args: Namespace, job_overrides: list[str], config: RunConfig) -> None:
    """Warn that a selected launcher submits nothing, and give the commands that limit the cores or submit a job."""
    ignored = _list_launcher_overrides(args.rest)
    launcher = compose_command(args.rest).defaults.choices["hydra/launcher"]
    if launcher != "basic" and not any("hydra/launcher=" in override for override in ignored):
        ignored.insert(0, f"hydra/launcher={launcher}")  # from a config file
    if not ignored or ignored == ["hydra/launcher=basic"]:
        return

    command = ["llama-c4", "prepare", *job_overrides]
    processes = config.data.prepare_processes
    if processes is None:
        processes = _SUGGESTED_PROCESSES
        command.append(f"data.prepare_processes={processes}")
    if args.verify:
        command.append("--verify")
    if args.fixed_set is not None:
        command.append(f"--fixed-set={args.fixed_set}")
    memory_gib = max(processes, _MIN_JOB_GIB)
    resources = [f"--cpus-per-task={processes}", f"--mem={memory_gib}G", "--time=6:00:00"]
    sbatch_command = shlex.join(["sbatch", *resources, "--wrap", shlex.join(command)])
    logger.warning(
        f"ignoring {' '.join(ignored)}: prepare runs on this machine, because compute nodes often have no network. "
        "To tokenize on N cores instead of all, set data.prepare_processes=N. If your nodes can reach the data, you "
        f"can submit a SLURM job instead:\n  {sbatch_command}"
    )


def _check_shard_size(overrides: list[str], config: RunConfig) -> None:
    """Reject a `data.shard_tokens` override that differs from the existing cache, which cannot be resharded."""
    key = "data.shard_tokens"
    actual = config.data.shard_tokens
    request = read_overrides(overrides)
    values = read_values(request.values.values())[0]
    requested = values.get(key, actual)
    if requested != actual:
        raise DataError(
            f"{key}={requested}: the cache in data.cache_dir={config.data.cache_dir} has shards of {actual} tokens. "
            "Remove the override, or choose another data.cache_dir."
        )


def minimize_overrides(overrides: list[str]) -> list[str]:
    """Shorten the overrides as far as possible without changing the token cache, training or evaluation."""

    def compute_identity(candidate: list[str]) -> object:
        try:
            with forbid_downloads():
                config = compose_config(candidate)
        except ConfigError:
            return None
        return config.data.cache_dir, recipe_identity(config), config.evaluation

    cache_dir = compose_config(overrides).data.cache_dir
    cache_override = f"data.cache_dir={to_hydra_value(cache_dir)}"
    data_overrides = [arg for arg in overrides if arg.startswith(("data=", "data.", "model.vocab_size="))]
    other_overrides = [arg for arg in overrides if arg not in data_overrides]
    expected_identity = compute_identity(overrides)

    # Try both with an explicit data.cache_dir, which supplies the data settings, and with the default path.
    data_settings = [arg for arg in data_overrides if not arg.startswith("data.cache_dir=")]
    with_cache_dir = [*other_overrides, cache_override, *data_settings]
    as_given = [*other_overrides, *data_overrides]
    equivalent = []
    for candidate in (with_cache_dir, as_given):
        for arg in data_overrides:
            shorter = [other for other in candidate if other != arg]
            if compute_identity(shorter) == expected_identity:
                candidate = shorter
        if compute_identity(candidate) == expected_identity:
            equivalent.append(candidate)
    return min(equivalent, key=lambda candidate: len(" ".join(candidate)))


def _fit_budget_to_cache(overrides: list[str]) -> list[str]:
    """Add overrides that shrink the token budget, and if needed the batch and warm-up, to fit the cached data."""
    config = compose_config(overrides)
    if config.data.fixed_tokens is not None:  # training repeats a fixed subset, so any budget fits
        return overrides
    if config.training.branch_from is not None:  # a smaller budget may end before the branch point; `train` advises
        return overrides

    cache = TokenCache.open(Path(config.data.cache_dir))
    context_length = config.model.context_length
    num_batch_shards = config.topology.num_data_shards
    usable_sequences = count_usable_sequences(cache, config.data, context_length)
    if not usable_sequences and cache.train.num_sequences(context_length):  # too small for loader v2's shuffle
        if read_overrides(overrides).saved_config is not None:  # it accepts no group choice; `train` advises
            return overrides
        overrides = [arg for arg in overrides if not arg.startswith(("loader=", "data.loader="))]
        overrides.append("loader=v1")
        config = compose_config(overrides)
        usable_sequences = count_usable_sequences(cache, config.data, context_length)
    usable_sequences -= usable_sequences % num_batch_shards
    try:
        if not usable_sequences or build_run_plan(config).total_sequences <= usable_sequences:
            return overrides
    except ConfigError:  # `train` will report it
        return overrides

    other_overrides = [arg for arg in overrides if arg.partition("=")[0] not in EXCLUSIVE_KEYS["the budget"]]
    batch_overrides = []
    batch_sequences = config.training.batch_tokens // context_length
    warmup_steps = getattr(config.lr_schedule, "warmup_steps", None)  # a custom schedule has its own warm-up
    is_warmup_long = warmup_steps is not None and warmup_steps * batch_sequences > usable_sequences // 2
    overridden_keys = {arg.partition("=")[0] for arg in other_overrides}
    user_keys = overridden_keys & {"training.batch_tokens", "lr_schedule.warmup_fraction", "lr_schedule.warmup_steps"}
    if is_warmup_long and not user_keys:  # shorten it, and shrink the batch to allow about 100 updates
        sequences_per_shard = max(1, usable_sequences // 100 // num_batch_shards)
        batch_tokens = min(batch_sequences, sequences_per_shard * num_batch_shards) * context_length
        batch_overrides = [f"training.batch_tokens={batch_tokens}", "lr_schedule.warmup_fraction=0.05"]

    # A control rescales the budget, by a factor that depends on the batch size.
    usable_tokens = usable_sequences * context_length
    multiplier = compute_budget_multiplier([*other_overrides, *batch_overrides], usable_tokens)
    return [*other_overrides, f"training.total_tokens={usable_tokens // multiplier}", *batch_overrides]


COMMANDS = [
    Command(
        "prepare",
        "download and tokenize a dataset into a token cache, or verify the cache",
        [
            "llama-c4 prepare experiment=demo",
            "llama-c4 prepare model=50m",
            "llama-c4 prepare model=20m data.tokenizer=openai-community/gpt2",
            "llama-c4 prepare experiment=demo data=files data.files=book.txt data.holdout_fraction=0.05",
            "llama-c4 prepare --verify data=sample model=tiny",
        ],
        add_arguments,
        run,
    )
]
