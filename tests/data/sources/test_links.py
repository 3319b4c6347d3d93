"""Symbolic links in a corpus: a broken link is an error unless it would be skipped, and a repeated file is reported."""

import shutil
from pathlib import Path

import numpy as np
import pytest

from llama_c4.config.errors import DataError
from llama_c4.data.sources.c4_files import find_c4_files
from llama_c4.data.sources.files import FilesSource
from llama_c4.data.sources.fineweb10b import _select_files
from llama_c4.data.sources.hub import HubSource
from llama_c4.data.token_files import write_token_file
from llama_c4.run.checks.data import open_run_inputs
from llama_c4.run.compose import compose_config
from llama_c4.run.preparation import run_preparation
from tests.data.small_corpus import write_rows

SMALL = [
    *("model=tiny", "model.vocab_size=280", "model.context_length=16", "training.batch_tokens=64"),
    *("training.total_tokens=128", "training.epoch_tokens=128", "lr_schedule.warmup_steps=1"),
    *("data.prepare_processes=1", "data.cache_dir=cache", "logging.progress=off"),
]
C4_TRAIN = "c4-train.00000-of-00002.json.gz"
C4_VALIDATION = "c4-validation.00000-of-00001.json.gz"
LAYOUTS = {
    "texts": ["web/1.txt", "web/2.txt"],
    "dataset": ["de/train.jsonl", "de/val.jsonl"],
    "spark": ["de.parquet/train-0", "de.parquet/val-0"],
    "nested": ["de/x.parquet/part-0", "en/README.md"],
    "c4": [f"en/{C4_TRAIN}", f"en/{C4_VALIDATION}"],
    "tokens": ["train/1.bin", "val.bin"],
    "fineweb": ["fineweb_train_000001.bin", "fineweb_val_000000.bin"],
}


@pytest.fixture(autouse=True)
def _empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def list_training_files(layout: str, location: str, link: str, target: str = "../unmounted/target") -> list[Path]:
    """Write a corpus in which `link` is broken, and list the training files of `data.files=location`."""
    for name in LAYOUTS[layout]:
        write_rows(Path("corpus", name), [name])
    path = Path(link)
    shutil.rmtree(path, ignore_errors=True)
    path.unlink(missing_ok=True)
    path.symlink_to(target)

    if layout == "c4":
        return find_c4_files(location, None).train
    if layout in ("tokens", "fineweb"):
        return _select_files(location, None).train
    source = FilesSource(compose_config([*SMALL, "data=files", f"data.files='{location}'"]).data)
    return [file.path for file in source.files("train") if file.path]


@pytest.mark.parametrize(
    ("layout", "location", "link"),
    [
        ("texts", "corpus", "corpus/books"),
        ("texts", "corpus", "corpus/web/3.txt"),
        ("texts", "corpus", "corpus/valid.txt"),
        ("texts", "corpus/**/*.txt", "corpus/books"),
        ("texts", "corpus/web", "corpus"),
        ("texts", "corpus/**/*.txt", "corpus/books.v2"),
        ("texts", "corpus/**/*.txt", "corpus/3.txt"),
        ("dataset", "corpus", "corpus/en"),
        ("spark", "corpus", "corpus/en.parquet"),
        ("spark", "corpus/*/train-*", "corpus/en.parquet"),
        ("nested", "corpus/*/*/part-*", "corpus/en/x.parquet"),
        ("nested", "corpus/**/part-*", "corpus/y.parquet"),
        ("c4", "corpus/*/c4-*", "corpus/de"),
        ("c4", "corpus", "corpus/en"),
        ("c4", "corpus", "corpus/en/c4-train.00001-of-00002.json.gz"),
        ("c4", "corpus", f"corpus/en/{C4_VALIDATION}"),
        ("c4", "corpus/*/c4-train*", "corpus/de"),
        ("tokens", "corpus", "corpus/train/2.bin"),
        ("tokens", "corpus", "corpus/train"),
        ("tokens", "corpus", "corpus/val.bin"),
        ("fineweb", "corpus", "corpus/fineweb_train_000002.bin"),
        ("fineweb", "corpus", "corpus/train_tokens.npy"),
        ("fineweb", "corpus", "corpus"),
    ],
)
def test_broken_link_is_named_with_its_target(layout: str, location: str, link: str) -> None:
    with pytest.raises(DataError, match=f"^{link} .* ../unmounted/target"):
        list_training_files(layout, location, link)


@pytest.mark.parametrize(
    ("layout", "link"), [("texts", "books"), ("c4", f"en/{C4_VALIDATION}"), ("tokens", "train/2.bin")]
)
def test_link_to_itself_is_a_broken_link(layout: str, link: str) -> None:
    with pytest.raises(DataError, match=f"^corpus/{link} is a broken link"):
        list_training_files(layout, "corpus", f"corpus/{link}", target=Path(link).name)


@pytest.mark.parametrize(
    ("layout", "location", "link", "num_files"),
    [
        ("texts", "corpus", "corpus/web/.#1.txt", 2),
        ("texts", "corpus", "corpus/test", 2),
        ("texts", "corpus/web/*.txt", "corpus/web/notes.pdf", 2),
        ("texts", "corpus/**/*.txt", "corpus/web/scan.pdf", 2),
        ("dataset", "corpus", "corpus/LICENSE", 1),
        ("dataset", "corpus", "corpus/input.txt", 1),
        ("tokens", "corpus", "corpus/train.txt", 1),
        ("c4", "corpus", "corpus/en/README.md", 1),
        ("c4", "corpus", "corpus/en.noclean", 1),
        ("tokens", "corpus", "corpus/logs", 1),
        ("tokens", "corpus", "corpus/test", 1),
        ("fineweb", "corpus", "corpus/other.bin", 1),
    ],
)
def test_broken_link_that_would_be_skipped_is_ignored(layout: str, location: str, link: str, num_files: int) -> None:
    assert list_training_files(layout, location, link) == [Path("corpus", name) for name in LAYOUTS[layout][:num_files]]


def test_lost_validation_folder_is_ignored_only_if_other_token_files_replace_it() -> None:
    with pytest.raises(DataError, match=r"^corpus/val is a broken link"):
        list_training_files("tokens", "corpus", "corpus/val")
    assert _select_files("corpus", "corpus/val.bin").train == [Path("corpus/train/1.bin")]


CARD = """---
configs:
- config_name: en
  default: true
  data_files:
  - {split: train, path: en/**/train-*}
  - {split: validation, path: en/val-*}
  - {split: test, path: en/test-*}
- config_name: de
  data_dir: de
---
"""
HUB = "data=hub data.dataset=corpus"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("selection", "unselected", "selected"),
    [
        (HUB, "de/train-2.json.gz fr en/test-1.json.gz", "en/train-2.json.gz en/val-1.json.gz en/more"),
        ("data=files data.files=corpus", "de/train-2.json.gz fr en/test-1.json.gz", "en/train-2.json.gz en/more"),
        (f"{HUB} data.holdout_every=2", "en/val-1.json.gz", "en/train-2.json.gz"),
        (f"{HUB} data.dataset_config=de", "en/train-2.json.gz fr de/test", "de/train-2.json.gz de/val.json.gz de/more"),
        (f"{HUB} data.dataset_files='d*/*.gz'", "en/train-2.json.gz fr de/a.txt", "de/other.json.gz da"),
        (
            f"{HUB}/de",
            "de/train.txt de/scan.pdf de/test.json.gz de/LICENSE",
            "de/train-2.json.gz de/val.json.gz de/more",
        ),
    ],
)
def test_partly_fetched_dataset_needs_only_the_selected_files(selection: str, unselected: str, selected: str) -> None:
    for name in "en/train-0", "en/val-0", "en/test-0", "de/train-0", "de/train-1":
        write_rows(Path("corpus", f"{name}.json.gz"), [f"{name} {row}" for row in range(4)])
    Path("corpus/README.md").write_text(CARD)
    data = compose_config([*SMALL, *selection.split()]).data
    source_class = HubSource if data.name == "hub" else FilesSource
    complete = source_class(data)._selection

    for name in unselected.split():
        Path("corpus", name).symlink_to("purged")
    partial = source_class(data)._selection
    assert (partial.train, partial.validation) == (complete.train, complete.validation)

    for name in selected.split():
        link = Path("corpus", name)
        link.symlink_to("purged")
        with pytest.raises(DataError, match=f"{link} is a broken link"):
            _ = source_class(data)._selection
        link.unlink()


@pytest.mark.slow
def test_broken_link_in_a_downloaded_dataset_is_an_error() -> None:
    for name in "train-0.json.gz", "validation.json.gz":
        write_rows(Path("corpus", name), [name])
    Path("corpus/train-1.json.gz").symlink_to("../blobs/purged")
    config = compose_config([*SMALL, "data=hub", "data.dataset=corpus"])
    with pytest.raises(DataError, match=r"train-1\.json\.gz .* \.\./blobs/purged"):
        run_preparation(config, verify=False)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["files", "tokens"])
def test_repeated_file_warns_and_its_cache_outlives_the_link(source: str, caplog: pytest.LogCaptureFixture) -> None:
    Path("corpus/train").mkdir(parents=True)
    suffix = ".txt" if source == "files" else ".bin"
    for name, start in ("train/1", 0), ("val", 100):
        path = Path("corpus", name + suffix)
        if source == "files":
            path.write_text(" ".join(map(str, range(start, start + 100))))
        else:
            write_token_file(path, np.arange(start, start + 150))
    overrides = [*SMALL, f"data={source}", "data.files=corpus"]
    run_preparation(compose_config([*overrides, "data.cache_dir=plain"]), verify=False)
    assert "links" not in caplog.text

    link = Path("corpus/training")
    link.symlink_to("train")
    config = compose_config(overrides)
    run_preparation(config, verify=False)
    assert caplog.text.count(f"corpus/train/1{suffix} = corpus/training/1{suffix}") == 1

    link.unlink()
    link.symlink_to("purged")
    assert open_run_inputs(config, overrides).cache.train.num_tokens > 128
    with pytest.raises(DataError, match=r"corpus/training .* purged"):
        run_preparation(config, verify=False)
