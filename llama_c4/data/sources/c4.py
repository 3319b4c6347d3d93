"""Stream English C4 from the Hugging Face Hub, at a pinned commit."""

import time
from collections.abc import Generator
from contextlib import closing
from typing import Any, final

lazy import datasets

from llama_c4.config.schema import C4Config
from llama_c4.data.sources.documents import Document, ReadProgress, parse_documents
from llama_c4.data.sources.hub_streaming import stream_rows
from llama_c4.data.sources.text import TextSource


@final
class C4Source(TextSource[C4Config]):
    """The `train` and `validation` splits of a streamed Hub dataset with a `text` column."""

    is_sized_by_budget = True

    def settings(self) -> dict[str, object]:
        data = self.data
        return {"dataset": data.dataset, "dataset_config": data.dataset_config, "revision": data.revision}

    def documents(self, split: str, read_progress: ReadProgress) -> Generator[Document]:
        """Yield each document of a split exactly once, in file order, resuming after network failures.

        Raises:
            DataError: The Hub is unreachable at the start, or stays unreachable for minutes after a failure.
        """
        data = self.data

        def open_split() -> Any:
            return datasets.load_dataset(
                data.dataset, data.dataset_config, split=split, streaming=True, revision=data.revision
            )

        name = f"{data.dataset} ({data.dataset_config}, {split}, revision {data.revision})"
        with closing(stream_rows(open_split, name, time.sleep)) as rows:
            yield from parse_documents(rows, split, read_progress)


SOURCE = C4Source
