"""Copy the records of a study's run without its weights, and without the author's machines and jobs."""

import shutil
from pathlib import Path
from typing import Any

from llama_c4.results.published.layout import copy_records_and_code
from llama_c4.run.published.cleaning import clean, clean_config_and_metrics
from llama_c4.runtime.atomic_io import format_strict_json, read_json
from llama_c4.runtime.machine_names import remove_machine
from llama_c4.storage.checkpoint.json_records import ORIGIN_FILE
from llama_c4.storage.checkpoint.paths import (
    ANALYSIS_FOLDER,
    ARRAYS_FOLDER,
    ENVIRONMENT_FILE,
    LINEAGE_FILE,
    RESULT_FILE,
    STATUS_FILE,
    UNITS_FILE,
)
from llama_c4.storage.metrics.records import Record, iter_lines, to_line

OMITTED_MESSAGE = "an export omits the message"
"""Replaces the text of an error, which can quote anything, such as a request with its token."""
_MACHINE_KEYS = ("host", "pid", "slurm")
_RECORD_PATTERNS = (STATUS_FILE, RESULT_FILE, ENVIRONMENT_FILE, ORIGIN_FILE, "tasks/*.json")
_ANALYSIS_PATTERN = f"{ANALYSIS_FOLDER}/update_*/*.json"
_EVALUATION_PATTERNS = ("evaluations.jsonl", "other_caches/*/evaluations.jsonl")
_NUMERIC_PATTERNS = (
    "validation_sums/*.json",
    "other_caches/*/validation_sums/*.json",
    "tasks/*.items.jsonl.gz",
    str(UNITS_FILE),
    f"{ARRAYS_FOLDER}/*.npz",
    f"{ANALYSIS_FOLDER}/update_*/*.npz",
)


def copy_run_records(run_dir: Path, copy: Path) -> None:
    """Write the new folder `copy`. The status comes first, so a run that ends meanwhile has all of its metrics."""
    copy.mkdir(parents=True)
    for source, target in _pair_files(run_dir, copy, *_RECORD_PATTERNS, _ANALYSIS_PATTERN):
        record = {key: value for key, value in read_json(source).items() if key not in _MACHINE_KEYS}
        if source.name == STATUS_FILE and record.get("message"):
            is_result = record.get("state") in ("finished", "diverged")
            record["message"] = remove_machine(record["message"]) if is_result else OMITTED_MESSAGE
        target.write_text(format_strict_json(clean(record)), encoding="utf-8")

    hosts: dict[str, str] = {}
    attempts = [_clean_attempt(attempt, hosts) for attempt in iter_lines(run_dir / LINEAGE_FILE, [])]
    (copy / LINEAGE_FILE).write_bytes(b"".join(map(to_line, attempts)))
    for source, target in _pair_files(run_dir, copy, *_EVALUATION_PATTERNS):
        evaluations = clean(list(iter_lines(source, [])))
        target.write_bytes(b"".join(map(to_line, evaluations)))
    for source, target in _pair_files(run_dir, copy, *_NUMERIC_PATTERNS):
        shutil.copyfile(source, target)

    copy_records_and_code(run_dir, copy)
    clean_config_and_metrics(copy, run_dir=run_dir)


def _pair_files(run_dir: Path, copy: Path, *patterns: str) -> list[tuple[Path, Path]]:
    """List each file that matches a glob pattern with the path of its copy, and create that path's folder."""
    pairs = []
    for pattern in patterns:
        for source in sorted(run_dir.glob(pattern)):
            target = copy / source.relative_to(run_dir)
            target.parent.mkdir(parents=True, exist_ok=True)
            pairs.append((source, target))
    return pairs


def _clean_attempt(attempt: Record, hosts: dict[str, str]) -> Record:
    """Clean a line of lineage.jsonl. Its host gets a number in `hosts`, because a report counts a run's hosts."""
    public: dict[str, Any] = {key: value for key, value in attempt.items() if key not in _MACHINE_KEYS}
    if "host" in attempt:
        public["host"] = hosts.setdefault(attempt["host"], f"host-{len(hosts) + 1}")
    if changes := attempt.get("machine_changes"):  # `KEY: OLD → NEW`, where the end of a path is ambiguous
        public["machine_changes"] = [f"{text.partition(':')[0]}: changed" if "/" in text else text for text in changes]
    cleaned: Record = clean(public)
    return cleaned
