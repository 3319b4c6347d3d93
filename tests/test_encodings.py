"""Configs, corpora and loss tables are UTF-8. A file in another encoding gets an error that says how to save it."""

import gzip
from pathlib import Path

import pytest

from llama_c4.config.errors import UserError
from llama_c4.data.sources.documents import ReadProgress
from llama_c4.data.sources.text_files import TextFormat, read_documents
from llama_c4.results.loss_table.options import TableOptions
from llama_c4.results.loss_table.reader import read_table
from llama_c4.run.compose import compose_config

OTHER_ENCODINGS = ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be", "cp1252"]


def read_config(path: Path) -> str | None:
    return compose_config([f"--config-dir={path.parents[1]}", "experiment=mine"]).run.name


def read_corpus(path: Path) -> str:
    documents = read_documents([(path.name, path)], ReadProgress(max_skipped=0.01), TextFormat(plain=True))
    return "".join(document.text.decode() for document in documents)


def read_recipe_name(path: Path) -> str:
    recipes, _, _ = read_table(path, TableOptions())
    return recipes[0].label


FILES = {
    "mine.yaml": ("run:\n  name: WORD\n", read_config, "Save the file as UTF-8"),
    "mine.txt": ("WORD\n", read_corpus, "Save the text as UTF-8"),
    "mine.txt.gz": ("WORD\n", read_corpus, "Save the text as UTF-8"),
    "mine.jsonl": ('{"text": "WORD"}\n', read_corpus, "Save the text as UTF-8"),
    "mine.csv": ("recipe,seed,loss\nWORD,1,3.25\n", read_recipe_name, "CSV UTF-8"),
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", *OTHER_ENCODINGS])
@pytest.mark.parametrize("name", FILES)
def test_only_utf8_is_read(tmp_path: Path, name: str, encoding: str) -> None:
    template, read, fix = FILES[name]
    word = "cafe" if encoding.endswith(("-le", "-be")) else "café"  # ASCII in those encodings is also valid UTF-8
    content = template.replace("WORD", word).encode(encoding)
    path = tmp_path / "experiment" / name
    path.parent.mkdir()
    path.write_bytes(gzip.compress(content) if name.endswith(".gz") else content)

    if encoding in OTHER_ENCODINGS:
        with pytest.raises(UserError, match=f"{name}.*{fix}"):
            read(path)
    else:
        assert read(path) == word
