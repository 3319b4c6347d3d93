"""Local text corpora: file selection, held-out documents, and errors for missing data."""

import re
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.errors import DataError
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import check_cache
from llama_c4.data.sources.documents import ReadProgress
from llama_c4.data.sources.files import FilesSource
from llama_c4.run.compose import compose_config
from llama_c4.run.preparation import run_preparation

SMALL = [
    "model=tiny", "model.vocab_size=280", "model.context_length=16", "data=files", "data.prepare_processes=1",
    "training.total_tokens=16384", "training.epoch_tokens=16384", "logging.progress=off",
]  # fmt: skip


def build_config(*overrides: str) -> Any:
    return compose_config([*SMALL, *overrides])


def texts(*overrides: str) -> dict[str, list[str]]:
    """Read the documents of each split."""
    corpus = FilesSource(build_config(*overrides).data)
    return {
        split: [document.text.decode() for document in corpus.documents(split, ReadProgress())]
        for split in ("train", "validation")
    }


def write(folder: Path, **files: str) -> None:
    for name, text in files.items():
        path = folder / name.replace("__", "/").replace("_", ".")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")


def test_folder_is_read_in_natural_order_with_documents_held_out(tmp_path: Path) -> None:
    write(tmp_path / "own texts", a10_txt="ten", a2_txt="two", sub__b_md="deep", _hidden="no")
    write(tmp_path / "own texts", rows_jsonl='{"text": "first"}\n{"text": "second"}\n')
    splits = texts(f"data.files={tmp_path}/own texts", "data.holdout_every=3", "data.shuffle_documents=0")
    assert splits == {"train": ["ten", "first", "second"], "validation": ["two", "deep"]}


@pytest.mark.slow
def test_named_validation_files_are_never_training_text(tmp_path: Path) -> None:
    write(tmp_path, a_txt="a", b_txt="b", held_txt="held")
    for location in (tmp_path, f"{tmp_path}/*.txt"):
        splits = texts(f"data.files={location}", f"data.validation_files={tmp_path}/held.txt")
        assert sorted(splits["train"]) == ["a", "b"] and splits["validation"] == ["held"]
    with pytest.raises(DataError, match=r"only validation.*test"):
        texts(f"data.files={tmp_path}/held.txt", f"data.validation_files={tmp_path}/held.txt")


@pytest.mark.slow
def test_missing_data_is_reported_before_tokenizer_training(tmp_path: Path) -> None:
    cache_override = f"data.cache_dir={tmp_path}/cache"

    def prepare(*overrides: str) -> None:
        run_preparation(build_config(cache_override, *overrides), verify=False)

    with pytest.raises(DataError, match="none: no files"):
        prepare(f"data.files={tmp_path}/none")
    write(tmp_path / "one", a_txt="A single text.")
    with pytest.raises(DataError, match=r"data.separator='---' did not split"):
        prepare(f"data.files={tmp_path}/one", "data.separator='---'")
    write(tmp_path / "blank", a_txt="\n \n")
    with pytest.raises(DataError, match=r"no document with text"):
        prepare(f"data.files={tmp_path}/blank")
    write(tmp_path / "rows", a_jsonl='{"body": "x", "url": "u"}\n' * 9)
    with pytest.raises(DataError, match=r"a.jsonl: 9 of 9 rows .* fields body, url.* data.text_field"):
        prepare(f"data.files={tmp_path}/rows")
    assert not list(tmp_path.glob("cache*"))


@pytest.mark.slow
def test_preparation_reports_skipped_rows_and_matches_its_config(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = [" ".join(str(number * word * 7919 % 9973) for word in range(30)) for number in range(60)]
    write(tmp_path / "in", a_jsonl="".join(f'{{"body": "{row} é"}}\n' for row in rows) + '{"body": null}\n')
    config = build_config(
        f"data.files={tmp_path}/in", "data.text_field=body", "data.max_skipped=0.02", f"data.cache_dir={tmp_path}/cache"
    )
    assert run_preparation(config, verify=False) == 0
    assert re.search(r"\n1 row .*skipped: a\.jsonl \(1 .*null", capsys.readouterr().out)
    cache = TokenCache.open(tmp_path / "cache")
    assert (cache.train.num_documents, cache.validation.num_documents) == (57, 3)
    total = sum(len(f"{row} é".encode()) for row in rows)
    assert (cache.train.text_bytes or 0) + (cache.validation.text_bytes or 0) == total
    check_cache(cache, config.data, vocab_size=280)


@pytest.mark.parametrize(
    "names",
    [
        ("train.txt", "val.txt", "test.txt"),
        ("wiki.train.raw", "wiki.valid.raw", "wiki.test.raw"),
        ("Stories-Train.txt", "Stories-Dev.txt", "input.txt"),
        ("train/blood_test.txt", "validation/steam_train.txt", "test/a.txt"),
        ("training_data/a_train.txt", "training_data/a_val.txt", "eval.txt"),
        ("interval.txt", "valset.txt", "test01.txt"),
    ],
)
@pytest.mark.parametrize("pattern", ["", "/**/*"])
def test_file_names_decide_the_split(tmp_path: Path, names: tuple[str, ...], pattern: str) -> None:
    for name in names:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    assert texts(f"data.files={tmp_path}{pattern}") == {"train": [names[0]], "validation": [names[1]]}


def test_held_out_files_are_trained_on_only_by_request(tmp_path: Path) -> None:
    write(tmp_path, train_txt="train", val_txt="val", test_txt="test")
    validation = f"data.validation_files={tmp_path}/test.txt"
    assert texts(f"data.files={tmp_path}", validation) == {"train": ["train"], "validation": ["test"]}
    assert texts(f"data.files={tmp_path}/val.txt", validation) == {"train": ["val"], "validation": ["test"]}


@pytest.mark.parametrize(
    ("overrides", "warns"),
    [
        (["data.holdout_every=2"], True),
        ([], False),
        (["data.holdout_fraction=0.1"], False),
        (["data.validation_files=in/a.txt"], False),
    ],
)
def test_holding_out_most_of_the_text_causes_a_warning(
    overrides: list[str],
    warns: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    numbers = [str(number) for number in range(900)]
    write(Path("in"), a_txt=" ".join(numbers[:700]), b_txt=" ".join(numbers[700:]))
    assert run_preparation(build_config("data.files=in", "data.cache_dir=cache", *overrides), verify=False) == 0
    assert ("data.holdout_fraction=0.1" in capsys.readouterr().err) == warns
