"""Count the validation documents that also occur, token for token, in the training split."""

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from llama_c4.data.cache import UINT16, TokenDtype

_CHUNK_BYTES = 1 << 18


@dataclass(frozen=True)
class Overlap:
    """The overlap between the training and validation splits. Empty documents are not counted.

    Attributes:
        train: Number of training documents.
        validation: Number of validation documents.
        duplicates: Number of validation documents that are also training documents.
        share: Fraction of the validation tokens that are in these duplicates. Counting tokens rather than documents
            keeps short repeated headings from dominating.
    """

    train: int
    validation: int
    duplicates: int
    share: float

    def describe(self) -> str:
        """Format the counts for a message."""
        return (
            f"{self.duplicates:,} of {self.validation:,} validation documents also occur in the training split "
            f"({self.share:.1%} of the validation tokens)"
        )


def measure_overlap(
    train: Iterable[Path], validation: Iterable[Path], separator: int | None, dtype: TokenDtype = UINT16
) -> Overlap:
    """Compare the shards of two splits in one pass; memory grows only with the number of validation documents.

    Args:
        train: The token files of the training split.
        validation: The token files of the validation split.
        separator: Id of the token between documents; None treats each split as one document.
        dtype: The type of the tokens in the files.
    """
    unmatched_documents = Counter(_hash_documents(validation, separator, dtype))
    num_validation = unmatched_documents.total()
    num_tokens = sum(length * count for (length, _), count in unmatched_documents.items())

    num_train = duplicate_tokens = 0
    for length, digest in _hash_documents(train, separator, dtype):
        num_train += 1
        duplicate_tokens += length * unmatched_documents.pop((length, digest), 0)

    num_duplicates = num_validation - unmatched_documents.total()
    return Overlap(num_train, num_validation, num_duplicates, share=duplicate_tokens / max(num_tokens, 1))


def _hash_documents(shards: Iterable[Path], separator: int | None, dtype: TokenDtype) -> Iterator[tuple[int, bytes]]:
    """Yield the token count and hash of each non-empty document."""
    # The current document, which may continue across chunks and shards.
    length = 0
    digest = hashlib.sha256()
    for shard in shards:
        with shard.open("rb") as file:
            while chunk := file.read(_CHUNK_BYTES):
                tokens = np.frombuffer(chunk, dtype.newbyteorder("<"))
                document_ends = [] if separator is None else np.flatnonzero(tokens == separator).tolist()
                start = 0
                for end in document_ends:
                    digest.update(tokens[start:end].data)
                    length += end - start
                    if length:
                        yield length, digest.digest()
                    length = 0
                    digest = hashlib.sha256()
                    start = end + 1
                digest.update(tokens[start:].data)
                length += len(tokens) - start
    if length:
        yield length, digest.digest()
