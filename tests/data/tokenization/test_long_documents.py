"""Reading, tokenizer training and encoding in pieces agree with processing a document at once."""

import io
import json
import random
import tracemalloc
from pathlib import Path

import pytest

from llama_c4.data.sources import json_rows as long_json
from llama_c4.data.sources import utf8
from llama_c4.data.sources.documents import Document, ReadProgress, ReadSnapshot
from llama_c4.data.sources.json_rows import SkippedRow, extract_value_text, parse_line
from llama_c4.data.sources.text_files import TextFormat, read_documents, split_documents
from llama_c4.data.tokenization import document_encoder, encode_pool, text_pieces, word_encoder
from llama_c4.data.tokenization.tokenizer import train_tokenizer
from tests.data.small_corpus import EOS, documents_of, run, text, tokenizer, write_corpus, write_rows


def sample(*texts: str) -> list[str]:
    return list(text_pieces.sample_texts(Document(content.encode(), ReadSnapshot()) for content in texts))


@pytest.mark.parametrize("long_bytes", [10, 10**9])
def test_training_on_pieces_gives_the_same_tokenizer(monkeypatch: pytest.MonkeyPatch, long_bytes: int) -> None:
    monkeypatch.setattr(text_pieces, "_PIECE_LENGTH", 5)
    monkeypatch.setattr(text_pieces, "LONG_DOCUMENT_BYTES", long_bytes)
    monkeypatch.setattr(utf8, "CHUNK_BYTES", 7)
    document = text(0, words=3000)
    pieces = sample(document)
    assert max(map(len, pieces)) < 30
    whole, cut = (train_tokenizer(texts, vocab_size=400, eos_token=EOS).data for texts in ([document], pieces))
    assert whole == cut


@pytest.mark.slow
def test_sample_limits_apply_inside_long_documents_only(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text_pieces, "SAMPLE_BYTES", 50_000)
    monkeypatch.setattr(text_pieces, "LONG_DOCUMENT_BYTES", 100_000)
    monkeypatch.setattr(text_pieces, "DISTINCT_WORD_BYTES", 4096)
    assert "".join(sample("word " * 20_000, "next")) == "word " * 20_000
    assert 50_000 <= len("".join(sample("word " * 40_000))) < 70_000
    assert list(map(len, sample("".join(random.Random(0).choices("ACGT", k=200_000))))) == [1024] * 4


@pytest.mark.slow
def test_text_without_whitespace_is_encoded_losslessly_with_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for module in (encode_pool, text_pieces):
        monkeypatch.setattr(module, "MAX_PIECE_LENGTH", 1000)
    for module in (document_encoder, word_encoder):
        monkeypatch.setattr(module, "PIECE_LENGTH", 100)
    monkeypatch.setattr(text_pieces, "FORCED_PIECE_LENGTH", 50)
    monkeypatch.setattr(utf8, "CHUNK_BYTES", 64)
    data, rows = write_corpus(tmp_path), ["word " * 500, "é" * 1000, "the漢😀" * 900 + " and more" * 90]
    write_rows(tmp_path / "en" / "c4-train.00002-of-01024.json.gz", rows)
    cache = run(data, shuffle_documents=0)
    documents = documents_of(cache.train.read(0, cache.train.num_tokens), tokenizer().eos_id)
    assert [tokenizer().decode(ids) for ids in documents[-3:]] == rows
    (warning,) = capsys.readouterr().err.splitlines()
    assert "00002-of-01024.json.gz: document 63" in warning


@pytest.mark.slow
def test_batches_encoded_in_the_main_process_keep_their_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(encode_pool, "MAX_WORKER_BYTES", 100)
    texts = ["a", text(1), "b", text(2), "c"]
    with encode_pool.EncoderPool(tokenizer(), processes=1) as pool:
        batches = pool.encode_in_order([Document(content.encode(), ReadSnapshot())] for content in texts)
        assert [tokenizer().decode(batch.tokens) for batch in batches] == texts


@pytest.mark.slow
def test_chunked_json_strings_match_the_standard_parser(monkeypatch: pytest.MonkeyPatch) -> None:
    def parse(line: bytes, threshold: int) -> bytes | None:
        monkeypatch.setattr(long_json, "LONG_STRING_BYTES", threshold)
        try:
            return extract_value_text(parse_line(line)[0], "text")
        except SkippedRow:
            return None

    rng = random.Random(0)
    for _ in range(200):
        content = "".join(rng.choices(['"', "\\", "\n", "😀", "漢" * 90, "ud83d", "é"], k=rng.randrange(700)))
        line = json.dumps({"meta": [content[:50]], "text": content}, ensure_ascii=rng.random() < 0.5).encode()
        assert parse(line, 20) == content.encode()
        offset = rng.randrange(len(line))
        corrupt = line[:offset] + rng.choice([b'"', b"\\", b"\xff", b"\\ud800", b"\t", b""]) + line[offset + 1 :]
        assert parse(corrupt, 20) == parse(corrupt, 10**9)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["long.txt", "long.jsonl"])
def test_reading_never_decodes_a_whole_document(tmp_path: Path, name: str) -> None:
    content, path = "😀" + ("word " * 40 + "\n") * 40_000 + "end", tmp_path / name
    path.write_bytes((content if name == "long.txt" else json.dumps({"text": content}, ensure_ascii=False)).encode())
    tracemalloc.start()
    try:
        (document,) = read_documents([(name, path)], ReadProgress(), TextFormat(plain=True))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert document.text == content.encode()
    assert peak < 3 * len(content)  # the decoded text would take 4 bytes per character


@pytest.mark.parametrize(
    ("separator", "joints"),
    [
        ("<|endoftext|>", ["<|endoftext|>", "\n<|endoftext|>\r\n", "<|endoftext|>\n", "\r<|endoftext|>\r"]),
        (r"\n", ["\n", "\r\n", "\r", "\n \n"]),
        (r"\n\n", ["\n\n", "\r\n\r\n\r\n"]),
        ("%", ["\n%\n"]),
    ],
)
def test_joined_documents_are_split_again(separator: str, joints: list[str]) -> None:
    rng = random.Random(0)
    documents = [f"{number}% é <b>".encode() for number in range(100)]
    content = b"".join(document + rng.choice(joints).encode() for document in documents)
    assert list(split_documents(Path("a.txt"), io.BytesIO(content), separator)) == documents
