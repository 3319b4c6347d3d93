"""One row with a list of texts may be a column of documents, so only many such files are read as a document each."""

import gzip
import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from llama_c4.config.errors import DataError
from llama_c4.data.cache import MIXED_LAYOUT
from llama_c4.data.sources.source import build_source
from tests.data.mixed_cache import configure, prepare_cache, read_source, use_folder

TEXTS = [f"document {index:02}" for index in range(40)]
COLUMN = json.dumps({"text": TEXTS}).encode()


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    use_folder(tmp_path, monkeypatch)
    Path("in").mkdir()


def check_files(source="files"):
    build_source(configure(source))._check_files()


@pytest.mark.parametrize(
    ("source", "name", "content"),
    [
        ("files", "train.json", COLUMN),
        ("files", "train.jsonl", b"\xef\xbb\xbf" + COLUMN + b"\r\n\r\n"),
        ("files", "val.json.gz", gzip.compress(json.dumps({"id": [1, 2], "text": TEXTS}, indent=2).encode())),
        ("hub", "train.json", COLUMN),
    ],
    ids=["plain", "windows", "indented", "hub"],
)
def test_column_is_rejected(source, name, content):
    Path("in", name).write_bytes(content)
    Path("in/train-0.json").write_text(json.dumps([{"text": text} for text in TEXTS]))
    with pytest.raises(DataError, match=f"{name} .* 40 texts"):
        prepare_cache(configure(source))


@pytest.mark.parametrize(
    "content",
    [
        json.dumps(TEXTS),
        json.dumps({"text": "one text", "tags": TEXTS}),
        json.dumps({"text": ["one text"]}),
        json.dumps({"text": TEXTS}) + "\n" + json.dumps({"text": TEXTS}),
        "{a} plain text",
    ],
    ids=["array", "other field", "one text", "two rows", "plain"],
)
def test_other_files_are_accepted(content):
    Path("in", "a.txt" if "plain" in content else "a.json").write_text(content)
    check_files()


def test_twenty_files_are_a_document_each():
    for index in range(20):
        Path(f"in/{index}.json").write_text(json.dumps({"text": ["a verse", f"verse {index:02}"]}))
    check_files()
    assert read_source(configure("files"), "validation") == ["a verse\nverse 00"]
    Path("in/7.json").unlink()
    with pytest.raises(DataError, match="2 texts"):
        check_files()


def test_stored_cache_of_a_column_is_rebuilt_and_kept():
    Path("in/a.json").write_bytes(COLUMN)
    data = configure("files")
    assert prepare_cache(data, MIXED_LAYOUT).identity == prepare_cache(data).identity


@pytest.mark.skipif(shutil.which("jq") is None, reason="needs jq")
@pytest.mark.parametrize("name", ["it's a val.json", "val.json.gz"])
def test_commands_of_the_error_give_both_readings(name):
    content = json.dumps({"the tëxt": TEXTS}).encode()
    Path("in", name).write_bytes(gzip.compress(content) if name.endswith(".gz") else content)
    Path("in/train.txt").write_text("another text")
    data = configure("files", "data.text_field='the tëxt'")
    with pytest.raises(DataError) as error:
        prepare_cache(data)
    commands = re.findall("`(.*?)`", str(error.value))
    outputs = [subprocess.check_output(command, shell=True) for command in commands]

    Path("in", name).unlink()
    for output, expected in zip(outputs, [TEXTS, ["\n".join(TEXTS)]], strict=True):
        Path("in/val.jsonl").write_bytes(output)
        build_source(data)._check_files()
        assert read_source(data, "validation") == expected
