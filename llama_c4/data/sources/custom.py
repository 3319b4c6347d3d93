"""A corpus of the user's own: a class that gives texts."""

from __future__ import annotations

import json
from collections.abc import Generator, Iterable
from typing import Protocol, final, runtime_checkable

from llama_c4.config.class_path import custom_class
from llama_c4.config.schema import CustomDataConfig
from llama_c4.data.sources.documents import Document, Reading, SourceFile, documents_of_rows


@runtime_checkable
class Corpus(Protocol):
    """What the class has to have."""

    def texts(self, split: str) -> Iterable[str]:
        """The documents of `train` or `validation`, always in the same order."""
        ...


@final
class CustomCorpus:
    """The document source over such a class, which is imported only when documents are asked for.

    Args:
        data: Names the class. These settings alone identify the corpus.
    """

    def __init__(self, data: CustomDataConfig) -> None:
        self._data = data

    def settings(self) -> dict[str, object]:
        arguments = json.dumps(self._data.init_args, sort_keys=True)  # one value, so that none can be missing
        return {"kind": "custom", "class_path": self._data.class_path, "init_args": arguments}

    def files(self, split: str) -> list[SourceFile] | None:
        return None

    def documents(self, split: str, reading: Reading) -> Generator[Document, None, None]:
        """Raises ConfigError where the class or its arguments cannot be used."""
        corpus: Corpus = custom_class(self._data, Corpus, given={})()
        yield from documents_of_rows(({"text": text} for text in corpus.texts(split)), split, reading)
