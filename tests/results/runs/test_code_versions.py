"""Runs are pooled only if their user code is the same, or was accepted as the same."""

import json
from pathlib import Path

import pytest

from llama_c4.config import shipped_files
from llama_c4.results.runs.final_losses import group_by_recipe
from llama_c4.results.runs.pooling import list_code_warnings
from llama_c4.results.runs.run_summary import scan
from llama_c4.runtime.user_code.record import add_versions
from llama_c4.runtime.user_code.snapshot import Snapshot
from llama_c4.storage.checkpoint.run_folder import RunFolder
from tests.fake_runs import write_run


def write(parent: Path, seed: int, *versions: str, key: str = "optim", overrides: tuple[str, ...] = ()) -> None:
    folder = write_run(parent, f"s{seed}", seed=seed, overrides=overrides or (f"{key}._target_=mine.Class",))
    for version in versions:
        add_versions(folder, {key: Snapshot(target="mine.Class", files={"mine.py": version}, libraries={})})


def group_seeds(folder: Path) -> list[list[object]]:
    return [[run.seed for run in recipe.runs] for recipe in group_by_recipe(scan(folder))]


@pytest.mark.slow
def test_accepted_edits_link_versions_transitively(tmp_path: Path) -> None:
    for seed, versions in enumerate(["a", "c", "ab", "bc", "d", ""]):
        write(tmp_path, seed, *versions)
    assert group_seeds(tmp_path) == [[0, 1, 2, 3], [4], [5]]
    assert group_by_recipe(scan(tmp_path))[-1].label == "code=unrecorded"
    assert len(group_by_recipe(scan(tmp_path, pool_code=True))) == 1


@pytest.mark.slow
def test_runs_with_the_same_code_have_no_code_setting(tmp_path: Path) -> None:
    write(tmp_path, 0, "a")
    write(tmp_path, 1, "a")
    runs = scan(tmp_path)
    assert not any("optim._code_" in run.settings for run in runs) and list_code_warnings(runs) == []


@pytest.mark.slow
def test_only_callbacks_that_affect_training_distinguish_recipes(tmp_path: Path) -> None:
    callback = "+callbacks.c._target_=mine.Class"
    write_run(tmp_path, "s0", seed=0)
    write(tmp_path, 1, overrides=(callback,))
    write(tmp_path, 2, overrides=(callback, "+callbacks.c.affects_training=true"))
    assert group_seeds(tmp_path) == [[0, 1], [2]]
    assert "c=Class" in group_by_recipe(scan(tmp_path))[1].label


def test_different_versions_are_pooled_with_a_warning_and_commits_of_one_without(tmp_path: Path) -> None:
    for seed, digest in enumerate(("1" * 64, "2" * 64)):
        path = write_run(tmp_path, f"s{seed}", seed=seed) / "environment.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | {"source_sha256": digest}))

    def list_warnings(*versions: str) -> list[str]:
        for seed, version in enumerate(versions):
            (tmp_path / f"s{seed}/lineage.jsonl").write_text(json.dumps({"code_version": version}) + "\n")
        return list_code_warnings(scan(tmp_path))

    assert not list_warnings("1.0.0 (aaaa)", "1.0.0 (aaaa, changed)")
    assert not list_warnings("1.0.0 (aaaa)", "1.0.0 (bbbb)")
    (warning,) = list_warnings("1.0.0 (aaaa)", "1.1.0 (bbbb)")
    assert group_seeds(tmp_path) == [[0, 1]] and "versions of llama_c4" in warning and "bbbb" in warning


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize(
    ("upgrade", "warns"),
    [
        ({"llama_c4/optim/muon.py": ["other bytes", "other syntax"]}, True),
        ({"llama_c4/optim/muon.py": ["other bytes", "syntax"]}, False),
        ({"llama_c4/results/figure.py": []}, False),
    ],
)
def test_upgrade_within_a_version_warns_if_the_training_code_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, upgrade: dict[str, list[str]], warns: bool, is_resumed: bool
) -> None:
    digests = {"llama_c4/optim/muon.py": ["bytes", "syntax"]}
    monkeypatch.setattr(shipped_files, "read_digests", lambda: digests)

    attempts = tmp_path / "attempts"
    with RunFolder.claim(attempts, config_yaml="") as folder:
        for commit in ("aaaa", "bbbb"):
            position = {"total_targets": 1, "resumed_from": None, "update": 0, "sequences": 0}
            folder.record_start(config_yaml="", code_version=f"1.0.0 ({commit})", **position)
            digests.update(upgrade)
    before, after = (attempts / "lineage.jsonl").read_text().splitlines(keepends=True)

    lineages = [before + after, before] if is_resumed else [before, after]
    for seed, lineage in enumerate(lineages):
        run = write_run(tmp_path / "runs", f"s{seed}", seed=seed)
        (run / "lineage.jsonl").write_text(lineage)
    warnings = list_code_warnings(scan(tmp_path / "runs"))
    assert ["1.0.0 (aaaa), 1.0.0 (bbbb)" in warning for warning in warnings] == [True] * warns
