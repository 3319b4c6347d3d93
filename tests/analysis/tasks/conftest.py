"""Small local tasks of every request type, and a tiny run to score on them."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from llama_c4.commands.main import main
from tests.data.small_corpus import text
from tests.end_to_end.conftest import text_overrides

NUM_ROWS, CONTEXT = 12, 32
LLAMA_ONLY = ("model.hidden_size", "model.intermediate_size")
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


@pytest.fixture(scope="session")
def workspace(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the task files in `tasks`, including the group `suite`."""
    folder = tmp_path_factory.mktemp("tasks")
    for name in DEFINITIONS:
        write_task(folder / "tasks", name, name)
    group = {"group": "suite", "task": ["pairs", "quiz"], "aggregate_metric_list": [{"metric": "acc"}]}
    (folder / "tasks" / "suite.yaml").write_text(yaml.safe_dump(group))
    return folder


@pytest.fixture(scope="session")
def train_run(workspace: Path) -> Callable[..., Path]:
    """`train_run(name, *overrides)` trains a tiny model on text, and returns its run folder."""
    base = [*text_overrides(workspace / "corpus", workspace / "cache", workspace / "runs"), "evaluation.samples=0"]
    base += [f"model.context_length={CONTEXT}", "training.total_tokens=1280", "training.epoch_tokens=640"]
    assert main(["prepare", *base]) == 0

    def train(name: str, *overrides: str) -> Path:
        is_custom = any("_target_" in override for override in overrides)
        settings = [word for word in base if not (is_custom and word.startswith(LLAMA_ONLY))]
        assert main(["train", *settings, f"run.name={name}", *overrides]) == 0
        return workspace / "runs" / name

    return train


@pytest.fixture(scope="session")
def trained(train_run: Callable[..., Path]) -> Path:
    """A finished run that tests must not write to."""
    return train_run("trained", "training.checkpoint_policy=interval", "training.checkpoint_every_epochs=1")


@pytest.fixture
def harness(workspace: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The module lm_eval, with datasets offline and cached in the workspace."""
    lm_eval, datasets = pytest.importorskip("lm_eval"), pytest.importorskip("datasets")
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", workspace / "datasets")
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    for name in ("add_env_info", "get_git_commit_hash"):  # simple_evaluate would start pip and git
        monkeypatch.setattr(f"lm_eval.evaluator.{name}", lambda *_: None)
    yield lm_eval


@pytest.fixture
def evaluate(harness: Any, workspace: Path, capsys: pytest.CaptureFixture[str]) -> Callable[..., dict[Any, Any]]:
    """`evaluate(path, tasks, *arguments)` runs the command and returns (task, metric) → score."""

    def run(path: Path | str, tasks: str, *arguments: str) -> dict[tuple[str, str], dict[str, Any]]:
        capsys.readouterr()
        code = main(
            ["evaluate", str(path), "--include-path", str(workspace / "tasks"), "--json", "--tasks", tasks, *arguments]
        )
        output = capsys.readouterr()
        assert code == 0, output.err
        return {(s["task"], s["metric"]): s for result in json.loads(output.out) for s in result["scores"]}

    return run
