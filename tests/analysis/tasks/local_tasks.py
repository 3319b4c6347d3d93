"""Small local tasks of every request type, and helpers that score them with the harness and read scored items."""

import gzip
import json
from pathlib import Path
from typing import Any

import yaml

from tests.data.small_corpus import text

NUM_ROWS, CONTEXT = 12, 32
DEFINITIONS: dict[str, dict[str, Any]] = {
    "pairs": {
        "tag": "choices",
        "output_type": "multiple_choice",
        "doc_to_text": "",
        "doc_to_choice": "{{[good, bad]}}",
        "doc_to_target": 0,
        "metric_list": ["acc"],
    },
    "quiz": {
        "tag": "choices",
        "output_type": "multiple_choice",
        "doc_to_text": "{{question}}",
        "doc_to_choice": "options",
        "doc_to_target": "gold",
        "metric_list": ["acc", "acc_norm"],
    },
    "cloze": {
        "output_type": "loglikelihood",
        "doc_to_text": "{{question}}",
        "doc_to_target": " {{options[gold]}}",
        "metric_list": ["perplexity", "acc"],
    },
    "pages": {
        "output_type": "loglikelihood_rolling",
        "doc_to_text": "",
        "doc_to_target": "{{page}}",
        "metric_list": ["word_perplexity", "bits_per_byte"],
    },
    "writing": {
        "output_type": "generate_until",
        "doc_to_text": "{{question}}",
        "doc_to_target": "{{good}}",
        "generation_kwargs": {"until": ["at"], "max_gen_toks": 5, "do_sample": False},
        "metric_list": ["exact_match"],
    },
}
AGGREGATIONS = {"perplexity": "perplexity", "word_perplexity": "weighted_perplexity", "bits_per_byte": "bits_per_byte"}


def build_rows() -> list[dict[str, Any]]:
    """Build documents whose pairs have equally many tokens. Only the last question exceeds the context."""
    words = ["the", "of", "and", "to", "in", "is", "that", "for", "it", "as", "was", "with", "be", "by", "on"]
    return [
        {
            "good": f"{words[row]} {words[row + 1]}",
            "bad": f"{words[row + 1]} {words[row]}",
            "question": " ".join(words * 3 if row == NUM_ROWS - 1 else words[row : row + 2 + row % 3]),
            "options": ["the", "of", "naïve", "x y"],
            "gold": row % 4,
            "page": text(row, 5 + 3 * row),
        }
        for row in range(NUM_ROWS)
    ]


def write_task(folder: Path, name: str, like: str, rows: list[dict[str, Any]] | None = None, **changes: Any) -> Path:
    """Write a task file that is based on one of `DEFINITIONS`, and its data."""
    folder.mkdir(exist_ok=True)
    data, path = folder / f"{like}.jsonl", folder / f"{like}.yaml"
    data.write_text("".join(json.dumps(row) + "\n" for row in rows or build_rows()))
    config = {"task": name, "dataset_path": "json", "dataset_kwargs": {"data_files": {"test": str(data)}}}
    config |= {"test_split": "test", **DEFINITIONS[like], **changes}
    config["metric_list"] = [
        {
            "metric": metric,
            "aggregation": AGGREGATIONS.get(metric, "mean"),
            "higher_is_better": metric not in AGGREGATIONS,
        }
        if isinstance(metric, str)
        else metric
        for metric in config["metric_list"]
    ]
    path.write_text(yaml.safe_dump(config))
    return path


def read_items(folder: Path) -> dict[tuple[str, int], dict[str, Any]]:
    lines = [line for file in folder.glob("*.jsonl.gz") for line in gzip.decompress(file.read_bytes()).splitlines()]
    return {(item["task"], item["doc_id"]): item for item in map(json.loads, lines)}


def run_harness(harness: Any, model: Any, folder: Path, tasks: list[str], **options: Any) -> Any:
    manager = harness.tasks.TaskManager(include_path=str(folder), include_defaults=False)
    return harness.simple_evaluate(model, tasks=tasks, task_manager=manager, bootstrap_iters=0, **options)
