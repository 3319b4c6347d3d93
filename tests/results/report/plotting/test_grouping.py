"""Grouping runs into the lines of a figure, and labelling them."""

import math
from dataclasses import replace
from pathlib import Path

import pytest

from llama_c4.results.report.plotting.curves import MAX_LINES, group_by_line, label_lines, select_plotted_runs
from llama_c4.results.run_table import sort_by_rank
from llama_c4.results.runs.final_losses import group_by_corpus
from llama_c4.results.runs.labels import build_run_labels
from llama_c4.results.runs.run_summary import RunSummary, read_run, scan
from tests.fake_runs import write_run


@pytest.mark.slow
def test_diverged_unfinished_and_repeated_runs_get_separate_lines(tmp_path: Path) -> None:
    write_run(tmp_path, "a", seed=0)
    write_run(tmp_path, "b", seed=1)
    write_run(tmp_path, "b-again", seed=1)
    write_run(tmp_path, "diverged", seed=2, loss=lambda update: math.nan)
    write_run(tmp_path, "unfinished", seed=3, updates=60, state="interrupted")
    groups = group_by_line(scan(tmp_path))
    lines = {tuple(run.name for run in runs): label for runs, label in zip(groups, label_lines(groups), strict=True)}
    assert list(lines) == [("a", "b"), ("b-again",), ("diverged",), ("unfinished",)]
    assert len(set(lines.values())) == 4


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ([{"optim.lr": 0.1}, {"optim.lr": 0.2}], ["lr=0.1", "lr=0.2"]),
        ([{"optim.name": "adamw"}, {"optim.name": "muon", "optim.momentum": 0.9}], ["adamw", "muon momentum=0.9"]),
        ([{"a.x": 1, "b.x": 2}, {"a.x": 2, "b.x": 1}], ["a.x=1 b.x=2", "a.x=2 b.x=1"]),
        ([{"optim.lr": 1, "runtime.threads": 1}, {"optim.lr": 2, "runtime.threads": 2}], ["lr=1", "lr=2"]),
        ([{"runtime.threads": 1}, {"runtime.threads": 2}], ["threads=1", "threads=2"]),
        ([{"optim.lr": 1, "runtime.seed": 1}, {"optim.lr": 1, "runtime.seed": 2}], ["seed=1", "seed=2"]),
        ([{"run.name": "a"}, {"run.name": "b"}], ["", ""]),
        ([{"data.passes": 1}, {}], ["", ""]),  # the second run predates this setting
    ],
)  # fmt: skip
def test_label_has_the_differing_settings(settings: list[dict[str, object]], expected: list[str]) -> None:
    assert build_run_labels(settings) == expected


@pytest.mark.slow
def test_preset_model_is_labelled_by_name(tmp_path: Path) -> None:
    sizes = [write_run(tmp_path, size, overrides=(f"model={size}",)) for size in ("20m", "50m")]
    assert [label.split()[0] for label in build_run_labels([read_run(folder).settings for folder in sizes])] == [
        "20m",
        "50m",
    ]


@pytest.mark.slow
def test_losses_are_compared_on_one_corpus_with_one_vocabulary(tmp_path: Path) -> None:
    write_run(tmp_path, "text-a")
    write_run(tmp_path, "text-b", overrides=("data.cache_dir=elsewhere", "data.shard_tokens=4096"))
    write_run(tmp_path, "small", overrides=("model.vocab_size=1024",))
    write_run(tmp_path, "chain", overrides=("data=markov",))
    write_run(tmp_path, "other-chain", overrides=("data=markov", "data.successors=2"))
    groups = {name: [run.name for run in runs] for name, runs in group_by_corpus(scan(tmp_path)).items()}
    assert groups == {
        "markov, vocabulary of 4,096 successors=8": ["chain"],
        "markov, vocabulary of 4,096 successors=2": ["other-chain"],
        "sample, vocabulary of 1,024": ["small"],
        "sample, vocabulary of 4,096": ["text-a", "text-b"],
    }


def test_only_the_best_recipes_of_a_large_sweep_are_plotted(tmp_path: Path) -> None:
    template = read_run(write_run(tmp_path, "run", updates=1, state="interrupted"))

    def run(rate: int, seed: int) -> RunSummary:
        settings = {**template.settings, "optim.lr": rate, "runtime.seed": seed}
        return replace(template, path=Path(f"{rate}-{seed}"), settings=settings, result={"loss": rate + seed / 100})

    plotted = select_plotted_runs(sort_by_rank([run(rate, seed) for rate in range(25) for seed in (0, 1)]))
    assert [run.name for run in plotted] == [f"{rate}-{seed}" for rate in range(MAX_LINES) for seed in (0, 1)]
