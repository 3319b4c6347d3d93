"""Fixtures that score small local tasks with a tiny run."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from llama_c4.commands.main import main
from tests.analysis.tasks.local_tasks import CONTEXT, DEFINITIONS, write_task
from tests.micro_run import text_overrides

LLAMA_ONLY = ("model.hidden_size", "model.intermediate_size")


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
