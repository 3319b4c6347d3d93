"""Recognize an uneven corpus, in which one document is too large to belong to only one split."""

MAX_UNEVEN_BYTES = 10 << 20
"""In more text than this, a document with a tenth of it is above 1 MiB, so it is cut, and held out piece by piece."""


def is_dominant(num_bytes: float, corpus_bytes: int, holdout_every: int) -> bool:
    """Check whether a document has over a tenth of a small corpus, and over twice the share of validation.

    Holding out whole documents would make it most of validation, or else leave it out of validation.
    """
    max_share = max(0.1, 2 / holdout_every)
    return corpus_bytes <= MAX_UNEVEN_BYTES and num_bytes > max_share * corpus_bytes
