"""Which files of a run a dataset export includes."""

from pathlib import Path

import pytest
import torch

from llama_c4.results.published import layout
from llama_c4.results.published.layout import copy_run
from llama_c4.runtime.folder_lock import FolderLock
from tests.storage.checkpoint.parts import MiniRun


def test_probe_sets_are_published_with_the_scalars(tmp_path: Path) -> None:
    dynamics = tmp_path / "run" / "dynamics"
    dynamics.mkdir(parents=True)
    names = ("scalars.jsonl", "units.json", "probe_set_0123456789abcdef.safetensors")
    for name in names:
        (dynamics / name).write_text("{}\n")
    copy_run(tmp_path / "run", tmp_path / "published")
    assert {path.name for path in (tmp_path / "published" / "dynamics").iterdir()} == set(names)


def test_analyses_are_published_without_partial_results(tmp_path: Path) -> None:
    analysis = tmp_path / "run" / "dynamics" / "analysis"
    for parts_dir in (
        "update_00000002/curvature_0123abcd.parts/noise",
        "update_00000004/curvature_0123abcd.parts/noise",
    ):
        (analysis / parts_dir).mkdir(parents=True)
        FolderLock(analysis / parts_dir).release()
    (analysis / "update_00000002" / "curvature_0123abcd.json").write_text("{}")
    copy_run(tmp_path / "run", tmp_path / "published")
    files = [path.relative_to(tmp_path / "published") for path in (tmp_path / "published").rglob("*") if path.is_file()]
    assert files == [Path("posthoc_curvature/step_000002/curvature_0123abcd.json")]


def test_checkpoint_deleted_during_the_copy_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = MiniRun(tmp_path / "run")
    run.weights.tensors = {"model": {"w": torch.ones(2)}}
    checkpoint = run.store.save_recovery(run.progress)
    monkeypatch.setattr(layout, "list_checkpoints", lambda run_dir: [checkpoint.with_name("removed.pt"), checkpoint])
    copy_run(run.dir, tmp_path / "published")
    copies = list((tmp_path / "published").rglob("*.pt"))
    assert [copy.read_bytes() for copy in copies] == [checkpoint.read_bytes()]
