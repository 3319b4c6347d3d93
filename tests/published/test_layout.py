"""What of a run goes into a data set, and what does not."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from llama_c4.published import layout
from llama_c4.published.layout import copy_run
from llama_c4.runtime.folder_lock import FolderLock
from tests.checkpoint.parts import MiniRun


def test_the_probe_sets_that_rows_name_are_published_with_them(tmp_path: Path) -> None:
    dynamics = tmp_path / "run" / "dynamics"
    dynamics.mkdir(parents=True)
    names = ("scalars.jsonl", "units.json", "probe_set_0123456789abcdef.safetensors")
    for name in names:
        (dynamics / name).write_text("{}\n")
    copy_run(tmp_path / "run", tmp_path / "published")
    assert {path.name for path in (tmp_path / "published" / "dynamics").iterdir()} == set(names)


def test_analyses_are_published_without_the_folders_that_name_machines(tmp_path: Path) -> None:
    analysis = tmp_path / "run" / "dynamics" / "analysis"
    for place in ("update_00000002/curvature_0123abcd.parts/noise", "update_00000004/curvature_0123abcd.parts/noise"):
        (analysis / place).mkdir(parents=True)
        FolderLock(analysis / place).release()
    (analysis / "update_00000002" / "curvature_0123abcd.json").write_text("{}")
    copy_run(tmp_path / "run", tmp_path / "published")
    files = [path.relative_to(tmp_path / "published") for path in (tmp_path / "published").rglob("*") if path.is_file()]
    assert files == [Path("posthoc_curvature/step_000002/curvature_0123abcd.json")]


def test_a_run_that_removes_a_state_meanwhile_is_published_with_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = MiniRun(tmp_path / "run")
    run.weights.tensors = {"model": {"w": torch.ones(2)}}
    state = run.store.rescue(run.progress)
    monkeypatch.setattr(layout, "state_files", lambda run_dir: [state.with_name("removed.pt"), state])
    copy_run(run.dir, tmp_path / "published")
    copies = list((tmp_path / "published").rglob("*.pt"))
    assert [copy.read_bytes() for copy in copies] == [state.read_bytes()]
