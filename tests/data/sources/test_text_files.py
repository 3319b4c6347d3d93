"""Local files as people have them: each gives its texts, or an error that names it."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
from collections.abc import Callable
from pathlib import Path

import pyarrow
import pytest
from pyarrow import parquet

from llama_c4.config.errors import DataError
from llama_c4.data.sources.documents import Reading
from llama_c4.data.sources.text_files import TextForm, check_file, documents_of_files, find_files

TEXTS = ["Café — “one”", "two\nlines", "", "drei 😀"]
ROWS = [json.dumps({"id": number, "text": text}, ensure_ascii=False) for number, text in enumerate(TEXTS)]
LINES = "".join(f"{row}\n" for row in ROWS).encode()


def texts_of(path: Path, form: TextForm | None = None, max_skipped: float = 0.01) -> list[str]:
    form = form or TextForm()
    check_file(path, form)
    documents = documents_of_files([(path.name, path)], Reading(max_skipped), form)
    return [document.text.decode() for document in documents]


def written(path: Path, content: bytes) -> Path:
    path.write_bytes(content)
    return path


def zstd(content: bytes) -> bytes:
    sink = pyarrow.BufferOutputStream()
    with pyarrow.CompressedOutputStream(sink, "zstd") as stream:
        stream.write(content)
    return sink.getvalue().to_pybytes()


PACKERS: dict[str, Callable[[bytes], bytes]] = {
    "gzip": gzip.compress,
    "bzip2": bz2.compress,
    "xz": lzma.compress,
    "zstd": zstd,
    "zstd in frames": lambda content: zstd(content[:40]) + zstd(content[40:]),
}


@pytest.mark.parametrize("packer", PACKERS)
def test_an_archive_is_unpacked_whatever_it_is_called(tmp_path: Path, packer: str) -> None:
    packed = PACKERS[packer](LINES)
    for name in ("rows.jsonl", "rows.json.gz", "rows"):
        assert texts_of(written(tmp_path / name, packed)) == TEXTS
    with pytest.raises(DataError, match=r"cut: the archive is truncated or corrupt"):
        texts_of(written(tmp_path / "cut", packed[:-9]))


def test_the_text_column_of_a_parquet_file_is_read(tmp_path: Path) -> None:
    table = pyarrow.table({"id": [1, 2, 3, 4], "body": TEXTS})
    parquet.write_table(table, tmp_path / "rows", row_group_size=3)
    assert texts_of(tmp_path / "rows", TextForm(field="body")) == TEXTS
    with pytest.raises(DataError, match=r"4 of 4 rows .* has the fields id, body; name the field .* data.text_field"):
        texts_of(tmp_path / "rows")
    with pytest.raises(DataError, match="cut: the archive is truncated or corrupt"):
        texts_of(written(tmp_path / "cut", (tmp_path / "rows").read_bytes()[:-9]))


def test_a_parquet_file_need_not_say_that_its_bytes_are_text(tmp_path: Path) -> None:
    raw = [text.encode() for text in TEXTS]
    parquet.write_table(pyarrow.table({"text": pyarrow.array(raw, pyarrow.binary())}), tmp_path / "rows")
    assert texts_of(tmp_path / "rows") == TEXTS
    parquet.write_table(pyarrow.table({"text": pyarrow.array([*raw, b"caf\xe9"], pyarrow.binary())}), tmp_path / "odd")
    with pytest.raises(DataError, match=r"odd: 1 of 5 rows .* \(1 not UTF-8\).* row 5"):
        texts_of(tmp_path / "odd")
    column = pyarrow.array([b"caf\xe9"], pyarrow.binary())
    called_text = pyarrow.Array.from_buffers(pyarrow.string(), 1, column.buffers())
    parquet.write_table(pyarrow.table({"text": called_text}), tmp_path / "wrong")
    with pytest.raises(DataError, match="wrong: holds text that is not UTF-8"):
        texts_of(tmp_path / "wrong")
    twice = pyarrow.Table.from_arrays([pyarrow.array(TEXTS)] * 2, names=["text", "text"])
    parquet.write_table(twice, tmp_path / "twice")
    with pytest.raises(DataError, match="twice: has several columns text"):
        texts_of(tmp_path / "twice")


@pytest.mark.parametrize(
    "content",
    [
        b"\xef\xbb\xbf" + LINES,
        LINES.decode().encode("utf-16"),
        LINES.decode().encode("utf-16-be"),
        LINES.decode().encode("utf-32"),
        LINES.replace(b"\n", b"\r\n"),
        LINES.replace(b"\n", b"\r"),
        LINES.removesuffix(b"\n"),
        LINES.replace(b"}\n{", b"} {"),
        LINES.replace(b"}\n{", b"},\n{"),
        f"[{', '.join(ROWS)}]".encode(),
        json.dumps([json.loads(row) for row in ROWS], indent=2).encode(),
        "\n".join(json.dumps(json.loads(row), indent=2) for row in ROWS).encode(),
    ],
    ids=["mark", "utf-16", "utf-16 without a mark", "utf-32", "crlf", "cr", "no last line feed", "records on a line",
         "commas", "array", "array over lines", "objects over lines"],
)  # fmt: skip
def test_rows_are_read_as_people_and_programs_write_them(tmp_path: Path, content: bytes) -> None:
    assert texts_of(written(tmp_path / "rows.jsonl", content)) == TEXTS
    assert texts_of(written(tmp_path / "rows.jsonl", content), TextForm(plain=True)) == TEXTS
    assert texts_of(written(tmp_path / "packed", gzip.compress(content)), TextForm(plain=True, field="text")) == TEXTS


def test_a_plain_text_is_a_document_without_the_line_ends_of_windows(tmp_path: Path) -> None:
    for content in ("Über\n\n{uns}\n".encode(), "Über\r\n\r\n{uns}".encode(), "Über\n\n{uns}\n".encode("utf-16")):
        assert texts_of(written(tmp_path / "a.txt", content), TextForm(plain=True)) == ["Über\n\n{uns}"]
    assert texts_of(written(tmp_path / "a.txt", b""), TextForm(plain=True)) == [""]


def test_a_line_parts_the_documents_of_a_plain_text(tmp_path: Path) -> None:
    stories = written(tmp_path / "a.txt", b"One.\n\nMore.\n<|endoftext|>\nTwo.\r\n<|endoftext|>\n")
    assert texts_of(stories, TextForm(plain=True, separator="<|endoftext|>")) == ["One.\n\nMore.", "Two."]
    speeches = written(tmp_path / "b.txt", b"First Citizen:\nSpeak.\n\n\nAll:\nSpeak, speak.")
    assert texts_of(speeches, TextForm(plain=True, separator="")) == ["First Citizen:\nSpeak.", "All:\nSpeak, speak."]


@pytest.mark.parametrize(
    ("name", "content", "fault"),
    [
        ("a.txt", "Café".encode("cp1252"), r"is not UTF-8 \(byte 3 is 0xE9\); write it as UTF-8: iconv"),
        ("a.jsonl.gz", b"", r"the archive is truncated or corrupt \(it has 0 bytes\)"),
        ("a.jsonl", b"", "is empty"),
        ("a.parquet", b"version https://git-lfs.github.com/spec/v1\n", "a Git LFS pointer .* `git lfs pull`"),
        ("a.txt", b"version https://git-lfs.github.com/spec/v1\n", "a Git LFS pointer .* `git lfs pull`"),
        ("a.docx", b"PK\x03\x04\x14\x00", "a zip archive or an office document"),
        ("a.bin", b"\x7fELF\x02\x01\x01\x00\x00", "neither text nor a known archive"),
        ("a.txt", gzip.compress(b"\x7fELF\x02\x01\x01\x00\x00", mtime=0), "neither text nor"),
        ("a.csv", b"id,text\n", "is a table; save it as parquet or JSON lines"),
        ("a.csv.gz", gzip.compress(b"id,text\n", mtime=0), "is a table; save it as parquet or JSON lines"),
        ("a.jsonl.xz", lzma.compress(b""), "is an archive of an empty file; fetch it again, or remove it"),
    ],
)
def test_what_is_no_text_is_refused_by_name(tmp_path: Path, name: str, content: bytes, fault: str) -> None:
    with pytest.raises(DataError, match=rf"{name}: .*{fault}"):
        texts_of(written(tmp_path / name, content), TextForm(plain=True))


def test_more_bad_rows_than_allowed_are_an_error_that_tells_how_many_and_why(tmp_path: Path) -> None:
    good, bad = b'{"text": "a"}\n', b'{"text": "caf\xe9"}\n'
    few = written(tmp_path / "few", good * 99 + bad)
    assert len(texts_of(few)) == 99
    many = written(tmp_path / "many", good * 98 + bad * 2)
    with pytest.raises(DataError, match=r"many: 2 of 100 rows .* \(2 not UTF-8\).* row 99; .*data.max_skipped=0.02$"):
        texts_of(many)
    assert len(texts_of(many, max_skipped=0.02)) == 98


def test_a_file_without_a_usable_row_is_not_read_to_its_end(tmp_path: Path) -> None:
    rows = written(tmp_path / "long", b'{"body": "a"}\n' * 100_000)
    with pytest.raises(DataError, match=r"long: 10\d of 10\d rows .* has the fields body"):
        texts_of(rows)


def test_an_inaccessible_file_is_not_silently_left_out_of_a_corpus(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_bytes(LINES)
    (tmp_path / "b.jsonl").symlink_to("x" * 300)  # stat fails as with a denied permission, and for root too
    with pytest.raises(DataError, match=r"b\.jsonl"):
        find_files(str(tmp_path))
