"""Read runs of github.com/WangZesen/tiny-llm, as written by its `train.py` at commit abeb722.

In metrics.jsonl, `event` says whether `loss` is a training or a validation loss, `step` counts finished optimizer
steps, and `tokens` is cumulative. `training_seconds` covers only the time since the previous training row. A resumed
run appends to the file, so steps can repeat.
"""

import os
import re
import zipfile
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

from llama_c4.config.conf_files import conf_dir
from llama_c4.config.errors import raise_if_disk_failure
from llama_c4.config.yaml_io import read_tree
from llama_c4.results.published.readers.foreign_run import (
    ENVIRONMENT_FILE,
    RESULT_FILE,
    UNKNOWN_STATE,
    ForeignRun,
    Row,
    RunFiles,
    keep_latest,
    rename_settings,
)
from llama_c4.storage.checkpoint.paths import STATUS_FILE
from llama_c4.storage.metrics.records import build_worker_fields

RESOLVED_FILE = "resolved.yaml"
C4_DATASET = "allenai/c4"
"""The `data.name` of an imported run on C4."""

_ZIP_END_MAGIC = b"PK\x05\x06"
_ZIP_END_BYTES = 22
_PICKLE_HEAD_BYTES = 4096
_COMMIT = re.compile(r"[0-9a-f]{40}")
_EVENTS = ("train", "validation", "final_validation")
_FIELD_NAMES = {
    **{key: key for key in ("loss", "perplexity", "lr", "grad_norm", "mixing_gamma")},
    **{key: key for key in ("seconds", "training_seconds", "peak_memory_bytes")},
    "tokens_per_second": "targets_per_second",
    "elapsed_tokens_per_second": "elapsed_targets_per_second",
}
_COUNTER_NAMES = {"step": "update", "epoch": "epoch", "tokens": "targets", "evaluation_tokens": "num_targets"}
_SETTING_KEYS = {
    **{f"optimizer.{key}": f"optim.{key}" for key in ("lr", "beta1", "beta2", "eps", "weight_decay", "grad_clip")},
    "data.dataset": "data.name",
    "decentralized.num_models": "topology.num_workers",
}
_METADATA_PATTERNS = (
    *("runtime.output_dir", "runtime.cpu_threads", "training.checkpoint_*", "training.save_*", "training.log_every"),
    *("data.tokenize_batch_size", "data.prepare_train_tokens"),
)


def matches(files: RunFiles) -> bool:
    """Recognize the format by its metrics or, if the run ended before logging any, by its configuration."""
    keys = {"event", "step", "epoch", "tokens", "loss", "tokens_per_second"}
    if any(keys <= row.values.keys() for row in files.metrics):
        return True
    return {"model.ffn_width", "training.batch_tokens"} <= files.read_yaml(RESOLVED_FILE).values.keys()


def is_checkpoint(file: Path) -> bool:
    """Recognize an intact checkpoint by the keys in its pickle, without loading it."""
    try:
        with file.open("rb") as archive_file:
            size = archive_file.seek(0, os.SEEK_END)
            archive_file.seek(max(0, size - _ZIP_END_BYTES))
            if not archive_file.read().startswith(_ZIP_END_MAGIC):  # our checkpoints have a footer after the archive
                return False
            with zipfile.ZipFile(archive_file) as archive:
                names = [name for name in archive.namelist() if name.endswith("/data.pkl")]
                if not names:
                    return False
                with archive.open(names[0]) as pickle_file:
                    head = pickle_file.read(_PICKLE_HEAD_BYTES)
    except (OSError, zipfile.BadZipFile) as error:
        raise_if_disk_failure(error, file)
        return False
    return b"recipe_identity" in head and b"ffn_width" in head


def read(files: RunFiles) -> ForeignRun:
    """Translate a run."""
    config = files.read_yaml(RESOLVED_FILE)
    environment = files.read_json(ENVIRONMENT_FILE)
    status_file = RESULT_FILE if (files.folder / RESULT_FILE).exists() else STATUS_FILE
    status = files.read_json(status_file)

    records = keep_latest(_read_records(files.metrics))
    total_seconds = 0.0
    for record in records:
        if "training_seconds" in record:
            total_seconds += record["training_seconds"]
            record["training_seconds"] = total_seconds

    final = next((record for record in records if record["kind"] == "final_validation"), {})
    if not final and (loss := status.get_number("final_validation.loss")) is not None:
        final = {
            "kind": "final_validation",
            "loss": loss,
            "update": status.get_integer("step"),
            "targets": status.get_integer("tokens"),
            "num_targets": status.get_integer("final_validation.tokens"),
        }
        records.append(final)

    error = str(status.values.get("error", ""))
    if final:
        state = "finished"
    elif status.values.get("status") in ("interrupted", "failed"):
        # tiny-llm raises on a non-finite loss or gradient before it logs the value.
        state = "diverged" if "nonfinite" in error.replace("-", "") else status.values["status"]
    else:
        state = UNKNOWN_STATE

    # tiny-llm's wall-clock time covers only the time since the last resume.
    was_resumed = (files.folder / "environment-resume.json").exists()
    return ForeignRun(
        settings=rename_settings(config.values, _SETTING_KEYS, metadata_patterns=_METADATA_PATTERNS),
        records=records,
        state=state,
        message=f"written by tiny-llm; {error}" if error else "written by tiny-llm",
        total_targets=final.get("targets") or environment.get_integer("realized_tokens"),
        totals={} if was_resumed else status.numbers({"seconds_this_session": "elapsed_seconds"}),
        environment={
            "parameters": environment.get_integer("parameters") or status.get_integer("parameters"),
            "non_embedding_parameters": environment.get_integer("non_embedding_parameters"),
        },
    )


def translate_corpus(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Translate the `data.*` settings of a run into those of `data=c4` that select the text and the tokenizer.

    tiny-llm always reads the English files, and records the commits that its cache was prepared from. A revision that
    is not a commit is assumed to be our default.
    """
    defaults = _read_c4_defaults()
    corpus = {f"data.{key}": defaults[key] for key in ("name", "dataset_config", "eos_token")}
    corpus["data.validation_tokens"] = settings.get("data.prepare_validation_tokens")
    for name_key, revision_key in (("dataset", "revision"), ("tokenizer", "tokenizer_revision")):
        name = settings.get(f"data.{name_key}")
        revision = settings.get(f"data.{revision_key}")
        if not _COMMIT.fullmatch(str(revision)):
            revision = defaults[revision_key] if name == defaults[name_key] else None
        corpus[f"data.{name_key}"] = name
        corpus[f"data.{revision_key}"] = revision
    return corpus


@cache
def _read_c4_defaults() -> dict[str, Any]:
    return read_tree(conf_dir() / "data" / "c4.yaml")


def _read_records(rows: list[Row]) -> Iterator[dict[str, Any]]:
    for row in rows:
        counters = {}
        for theirs, ours in _COUNTER_NAMES.items():
            count = row.get_integer(theirs)
            if count is not None:
                counters[ours] = count
        fields = row.numbers(_FIELD_NAMES)
        if "loss" not in row.values:
            continue
        if row.values.get("event") not in _EVENTS or "update" not in counters or "loss" not in fields:
            row.errors.append(f"{row.source}: expected a `step`, a `loss` and an `event` among {', '.join(_EVENTS)}")
            continue

        for theirs, ours in (("local_losses", "loss"), ("local_grad_norms", "grad_norm")):
            values = row.values.get(theirs)
            if isinstance(values, list):
                by_worker = [(worker, value) for worker, value in enumerate(values) if isinstance(value, (int, float))]
                fields |= build_worker_fields(ours, by_worker)
        yield {"kind": row.values["event"], **counters, **fields}
