"""Read a custom corpus from a user-defined class that yields texts."""

import json
from collections.abc import Generator, Iterable
from typing import Protocol, final, runtime_checkable

from llama_c4.config.instantiate import bind_target, import_target, read_signature
from llama_c4.config.schema import CustomDataConfig
from llama_c4.data.sources.documents import Document, ReadProgress, parse_documents
from llama_c4.data.sources.text import TextSource


@runtime_checkable
class Corpus(Protocol):
    """The interface of a custom corpus class."""

    def texts(self, split: str) -> Iterable[str]:
        """Yield the documents of `train` or `validation`, always in the same order."""
        ...


@final
class CustomSource(TextSource[CustomDataConfig]):
    """The texts of a custom class, which is imported only when documents are read.

    The class path and its arguments identify the corpus; `data.cache_code` checks its code.
    """

    def settings(self) -> dict[str, object]:
        # Stored as one string, so that removing an argument also counts as a changed setting.
        arguments = json.dumps(self.data.init_args, sort_keys=True)
        return {"class_path": self.data.class_path, "init_args": arguments}

    def documents(self, split: str, read_progress: ReadProgress) -> Generator[Document]:
        """Yield the documents of a split. Raises ConfigError if the class or its arguments are invalid."""
        factory = import_target("data", self.data.class_path, base=Corpus)
        if not isinstance(factory, type) and "split" in read_signature(factory).parameters:  # a generator function
            read_texts = bind_target("data", self.data, reserved={"split": "llama-c4 prepare"})
            texts = read_texts(split=split)
        else:
            build_corpus = bind_target("data", self.data, base=Corpus)
            texts = build_corpus().texts(split)
        rows = ({"text": text} for text in texts)
        yield from parse_documents(rows, split, read_progress)


SOURCE = CustomSource
