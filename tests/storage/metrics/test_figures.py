"""Only logged figures are ever removed or published, and only unused ones are removed."""

from pathlib import Path

from llama_c4.runtime.atomic_io import get_temp_path
from llama_c4.storage.metrics.figures import copy_figures, remove_unused_figures, save_figure
from llama_c4.storage.metrics.records import to_line


def build_record(file_name: str) -> dict[str, object]:
    return {"kind": "look", "x_image": {"file": file_name}, "y_image": 1.0}


def list_names(folder: Path) -> set[str]:
    return {path.name for path in folder.iterdir()}


def test_a_resume_removes_only_figures_that_training_draws_again(tmp_path):
    folder = tmp_path / "figures"
    lost, used, kept, edited = (save_figure(tmp_path, "look-x", update, b"a") for update in (1, 2, 3, 4))
    (folder / edited).write_bytes(b"annotated")
    own_names = {"mine.png", ".mine.png.tmp", "look-x-00000005-0123456789ab.png"}
    for name in own_names:
        (folder / name).write_bytes(b"mine")
    for update in (2, 5):
        unused = save_figure(tmp_path, "look-x", update, b"b")
    get_temp_path(folder / unused).write_bytes(b"")
    (tmp_path / "metrics.jsonl").write_bytes(to_line(build_record(used)))
    (tmp_path / "metrics.jsonl.old-1").write_bytes(to_line(build_record(kept)))

    remove_unused_figures(tmp_path / "metrics.jsonl", 2)
    assert list_names(folder) == {lost, used, kept, edited, *own_names}


def test_a_linked_folder_keeps_the_figures_of_other_runs(tmp_path):
    name = save_figure(tmp_path, "look-x", 1, b"a")
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "figures").symlink_to(tmp_path / "figures")
    remove_unused_figures(tmp_path / "run" / "metrics.jsonl", 0)
    assert list_names(tmp_path / "figures") == {name}


def test_only_intact_figures_are_copied(tmp_path):
    intact, removed, linked = (save_figure(tmp_path, "look-x", update, b"a") for update in (1, 2, 3))
    (tmp_path / "notes.png").write_bytes(b"private")
    (tmp_path / "figures" / removed).unlink()
    (tmp_path / "figures" / linked).unlink()
    (tmp_path / "figures" / linked).symlink_to(tmp_path / "notes.png")
    for name in (intact, removed, linked, "../notes.png"):
        copy_figures(build_record(name), tmp_path, tmp_path / "copy")
    assert list_names(tmp_path / "copy") == {intact}
