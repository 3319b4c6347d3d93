"""Read another program's metrics.jsonl of unknown format by its common key names, and report every assumption."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from fractions import Fraction
from itertools import pairwise
from typing import Any

lazy import numpy as np

from llama_c4.results.published.readers.foreign_run import (
    RESULT_FILE,
    UNKNOWN_STATE,
    ForeignRun,
    Row,
    RunFiles,
    keep_latest,
    make_dynamics_record,
    make_record,
    rename_settings,
)
from llama_c4.storage.checkpoint.paths import SCALARS_FILE

_ALIASES = {
    "step": ("step", "global_step", "iteration", "iter"),
    "tokens": ("tokens", "tokens_seen", "total_tokens"),
    "split": ("split", "event", "phase"),
    "loss": ("loss",),
    "train_loss": ("train_loss", "training_loss", "full_train_loss"),
    "val_loss": ("val_loss", "validation_loss", "eval_loss"),
    "sample_loss": ("train_sample_loss", "training_sample_loss", "sample_loss", "train_eval_loss"),
    "lr": ("lr", "learning_rate"),
    "grad_norm": ("grad_norm", "gradient_norm", "norm_grad"),
}
"""Field → accepted keys, in order of preference. Case is ignored, and any punctuation counts as an underscore."""
_VALIDATION_SPLITS = ("val", "valid", "validation", "final_validation", "eval", "evaluation", "dev")
_BATCH_KEYS = ("batch_tokens", "tokens_per_step", "tokens_per_update", "tokens_per_batch")
_BUDGET_KEYS = ("max_steps", "total_steps", "num_steps", "train_steps", "max_iters", "num_iterations")
_METADATA_PATTERNS = (
    *("*out_dir", "*output_dir", "*run_dir", "*log_dir", "*logging_dir", "*save_dir", "*checkpoint_dir"),
    *("*run_name", "*run_id", "*job_id", "*timestamp", "hostname", "device", "wandb*"),
)
_BATCH_FOLDER = re.compile(r"batch_(\d+(?:\.\d+)?)([KM]?)")


def read(files: RunFiles) -> ForeignRun:
    """Translate a run whose format was not recognized."""
    config = files.config
    rows, ignored = _normalize(files.metrics)
    batch_tokens, batch_assumption = _infer_batch_tokens(files, rows)
    records = keep_latest(_read_records(rows, batch_tokens))
    assumptions = ["steps count from 0, and the losses of step t are measured after t updates", batch_assumption]

    max_steps_key = _find_setting(config, _BUDGET_KEYS) or "steps"
    max_steps = config.values.get(max_steps_key)
    if type(max_steps) is int and max_steps > 0:
        assumptions.append(f"a validation in the last of `{max_steps_key}` steps is final")
        final_step = max_steps - 1
    else:
        assumptions.append("a validation after the last training step is final (config.json has no `max_steps`)")
        max_steps = None
        final_step = max((record["update"] for record in records if record["kind"] == "train"), default=0)
    validations = [record for record in records if record["kind"] == "validation"]
    if validations and validations[-1]["update"] >= final_step:
        records.append(validations[-1] | {"kind": "final_validation"})

    setting_names = {}
    for config_key, aliases in (("runtime.seed", ("seed", "random_seed")), ("runtime.data_seed", ("data_seed",))):
        if key := _find_setting(config, aliases):
            setting_names[key] = config_key
            assumptions.append(f"`{key}` is {config_key}")

    dynamics = []
    for row in files.read_jsonl(SCALARS_FILE):
        step_key = _find_setting(row, _ALIASES["step"]) or "step"
        step = row.get_integer(step_key)
        if step is not None:
            dynamics.append(make_dynamics_record(step, batch_tokens) | row.statistics())
    if dynamics:
        assumptions.append("the keys of dynamics/scalars.jsonl mean the same as in llama_c4")
    if files.metrics and not records:
        files.errors.append(f"{files.metrics[0].source}: expected a `step` and a `train_loss` or `val_loss`")

    status = files.read_json(RESULT_FILE).values.get("status") or ""
    message = "unknown format"
    if ignored:
        message += f"; ignored fields: {', '.join(ignored)}"
    lr_key = _find_setting(config, _ALIASES["lr"])
    return ForeignRun(
        settings=rename_settings(config.values, setting_names, metadata_patterns=_METADATA_PATTERNS),
        records=records,
        state=str(status).strip() or UNKNOWN_STATE,
        message=message,
        lr=config.get_number(lr_key) if lr_key else None,
        total_targets=max_steps * batch_tokens if max_steps and batch_tokens else None,
        dynamics=dynamics,
        assumptions=assumptions if records else (),
    )


def _find_setting(config: Row, aliases: Sequence[str]) -> str | None:
    """Find the key of the least nested numeric setting with one of these names; None if it is missing or ambiguous."""
    keys = []
    for key, value in config.values.items():
        name = key.rpartition(".")[2].lower()
        if name in aliases and type(value) in (int, float):
            keys.append(key)

    min_depth = min((key.count(".") for key in keys), default=0)
    shallowest = [key for key in keys if key.count(".") == min_depth]
    distinct_values = {config.values[key] for key in shallowest}
    return shallowest[0] if len(distinct_values) == 1 else None


def _normalize(rows: Sequence[Row]) -> tuple[list[Row], list[str]]:
    """Rename the keys of rows to the fields of `_ALIASES`, and list the keys that were ignored."""
    normalized = []
    ignored: dict[str, None] = {}  # an ordered set
    for row in rows:
        keys = {re.sub(r"\W+", "_", key.strip().lower()): key for key in row.values}
        used = {}  # field → the row's key for it
        for name, aliases in _ALIASES.items():
            present = [alias for alias in aliases if alias in keys]
            if present:
                used[name] = keys[present[0]]
        ignored |= dict.fromkeys(key for key in row.values if key not in used.values())

        values = {name: row.values[key] for name, key in used.items()}
        split = str(values.get("split")).lower()
        if "loss" in values and split != "test":
            loss_field = "val_loss" if split in _VALIDATION_SPLITS else "train_loss"
            values.setdefault(loss_field, values["loss"])
        normalized.append(replace(row, values=values))
    return normalized, list(ignored)


def _read_records(rows: Sequence[Row], batch_tokens: int | None) -> Iterator[dict[str, Any]]:
    for row in rows:
        if (step := row.get_integer("step")) is None:
            continue
        fields = row.numbers({"train_loss": "loss", "lr": "lr", "grad_norm": "grad_norm"})
        if "loss" in fields:
            yield make_record("train", step + 1, batch_tokens) | fields
        for kind, loss in row.numbers({"val_loss": "validation", "sample_loss": "training_sample"}).items():
            yield make_record(kind, step, batch_tokens) | {"loss": loss}


def _infer_batch_tokens(files: RunFiles, rows: Sequence[Row]) -> tuple[int | None, str]:
    """Infer the tokens per update. Also return a description of the assumption made."""
    training = [row for row in rows if "train_loss" in row.values] or rows
    logged = {row.get_integer("step"): row.get_integer("tokens") for row in training}
    counts = sorted((step, tokens) for step, tokens in logged.items() if step is not None and tokens is not None)
    steps = [step for step, _ in counts]
    token_counts = [tokens for _, tokens in counts]

    if len(counts) > 1 and all(before < after for before, after in pairwise(token_counts)):
        tokens_per_step = (token_counts[-1] - token_counts[0]) // (steps[-1] - steps[0])
        return tokens_per_step, "the token count is cumulative, with a constant batch"

    key = _find_setting(files.config, _BATCH_KEYS)
    if key and (batch_tokens := files.config.get_integer(key)):
        return batch_tokens, f"`{key}` is the tokens per step"

    if len(counts) > 1 and len(set(token_counts)) == 1:
        return token_counts[0], "the token count is per step"

    for name in reversed(files.folder.parts):
        if match := _BATCH_FOLDER.fullmatch(name):
            number, suffix = match.groups()
            size = Fraction(number) * {"": 1, "K": 10**3, "M": 10**6}[suffix]
            return int(size), "the folder name batch_N gives the tokens per step"

    fixed_set = files.folder.parent / "dataset" / "train_tokens.npy"
    if files.folder.name == "full_batch" and fixed_set.is_file():
        try:
            num_rows, length = np.load(fixed_set, mmap_mode="r").shape
            return num_rows * (length - 1), "each step uses all of dataset/train_tokens.npy"
        except (OSError, ValueError, EOFError) as error:
            files.errors.append(f"{fixed_set}: expected an array of shape [M, T + 1] ({error})")
    return None, "no batch size (figures need `batch_tokens` in config.json)"
