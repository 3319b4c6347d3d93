"""A line is read whole up to a limit, and a long string keeps its text wherever JSON has it."""

import gzip
import json
from pathlib import Path

import pytest

from llama_c4.config.errors import DataError
from llama_c4.data.sources.json_rows import LONG_STRING_BYTES
from tests.data.mixed_cache import configure, read_source, use_folder

LIMIT = 10_000


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    use_folder(tmp_path, monkeypatch)
    Path("in").mkdir()


@pytest.mark.parametrize("name", ["train.jsonl", "train.jsonl.gz", "train.txt", "val.jsonl"])
@pytest.mark.parametrize("ending", ["", "\n"], ids=["last", "followed"])
def test_line_above_the_limit_is_rejected(name, ending, monkeypatch):
    monkeypatch.setattr("llama_c4.data.sources.text_files._MAX_LINE_BYTES", LIMIT, raising=False)
    monkeypatch.setattr("llama_c4.data.sources.text_files._LINE_BUFFER_BYTES", 1024)
    split, other_file = ("validation", "train.txt") if name.startswith("val") else ("train", "val.txt")
    Path("in", other_file).write_text("another text")
    data = configure("files", r"data.separator='\n'")

    def write_line(num_bytes):
        template = "%s" if name.endswith(".txt") else '{"text": "%s"}'
        texts = ["b", "a" * (num_bytes - len(template % "" + ending))]
        if ending:
            texts.append("c" * 6000)
        content = "\n".join(template % text for text in texts).encode()
        Path("in", name).write_bytes(gzip.compress(content) if name.endswith(".gz") else content)
        return texts

    texts = write_line(LIMIT)
    assert sorted(read_source(data, split)) == sorted(texts)
    write_line(LIMIT + 1)
    with pytest.raises(DataError, match=f"{name}: a line"):
        read_source(data, split)


def test_long_line_is_divided_at_a_special_token(monkeypatch):
    monkeypatch.setattr("llama_c4.data.sources.text_files._LINE_BUFFER_BYTES", 1000)
    texts = [f"text {index} " * 9 + "end" for index in range(200)]
    Path("in/train.txt").write_text("<s>".join(texts))
    Path("in/val.txt").write_text("held out")
    assert sorted(read_source(configure("files", "data.separator='<s>'"), "train")) == sorted(texts)


@pytest.mark.parametrize("form", ["bare", "lines"])
def test_long_string_in_a_list_keeps_its_text(form):
    text = "é" + "a" * LONG_STRING_BYTES
    rows = [text, "b"] if form == "bare" else [{"text": ["b", text]}]
    Path("in/val.json").write_text(json.dumps(rows))
    Path("in/train.txt").write_text("another text")
    assert read_source(configure("files"), "validation") == ([text, "b"] if form == "bare" else [f"b\n{text}"])
