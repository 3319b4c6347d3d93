"""Keep the validation documents out of the training split."""

from array import array
from bisect import bisect_left
from collections.abc import Iterator
from typing import Any

from llama_c4.config.formatting import format_count
from llama_c4.data.sources.documents import Document, hash_text
from llama_c4.data.tokenization.text_pieces import cut_document


class DuplicateFilter:
    """Skips the training documents that equal a validation document, and counts them.

    Readers run ahead of the writer by an amount that depends on the number of processes. So this class keeps positions,
    and counts only what precedes the end of a split.
    """

    def __init__(self) -> None:
        self._validation: list[list[tuple[bytes, int]]] = []  # the hash and size of each piece of each document
        self._first_skips: dict[bytes, int] = {}  # hash → number of training documents before its first copy
        self._skips = array("q")  # that number for every copy

    @property
    def num_recorded(self) -> int:
        return len(self._validation)

    def record(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Pass the validation documents through, and remember them. Long ones are cut as in training."""
        self._validation = []
        for document in documents:
            pieces = cut_document(document.text)
            self._validation.append([(hash_text(piece), len(piece)) for piece in pieces if piece])
            yield document

    def truncate(self, num_documents: int) -> None:
        """Forget the documents after the end of the validation split."""
        del self._validation[num_documents:]

    def skip(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Yield the training documents that are not validation documents."""
        self._first_skips = {}
        self._skips = array("q")
        hashes = {digest for pieces in self._validation for digest, _ in pieces}
        num_kept = 0
        for document in documents:
            digest = hash_text(document.text)
            if digest in hashes:
                self._first_skips.setdefault(digest, num_kept)
                self._skips.append(num_kept)
            else:
                num_kept += 1
                yield document

    def count(self, end: float) -> dict[str, Any]:
        """Build the manifest's `duplicates` for a training split that ends after `end` documents."""
        copied = {digest for digest, position in self._first_skips.items() if position < end}
        num_documents = copied_bytes = total_bytes = 0
        for pieces in self._validation:
            copied_sizes = [size for digest, size in pieces if digest in copied]
            if copied_sizes:
                num_documents += 1
            copied_bytes += sum(copied_sizes)
            total_bytes += sum(size for _, size in pieces)
        share = copied_bytes / max(total_bytes, 1)
        return {"skipped": bisect_left(self._skips, end), "validation": num_documents, "share": share}


def describe_duplicates(duplicates: dict[str, Any]) -> str:
    """Format the result of `DuplicateFilter.count` for a message."""
    return (
        f"the training text repeats {format_count(duplicates['validation'], 'validation document')} "
        f"({duplicates['share']:.1%} of the validation text)"
    )
