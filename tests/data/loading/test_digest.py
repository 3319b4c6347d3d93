"""The stream digest is equal exactly when the sequences and their order are equal."""

import numpy as np
import torch

from llama_c4.data.loading.loader import build_stream
from llama_c4.data.loading.sharding import SeparateStreams, SharedStream, SplitStream
from tests.data.small_cache import CONTEXT_LENGTH, small_tokens, write_cache
from tests.data.small_cache import markov as data_of

V1 = {"loader": "v1", "shuffle_group_size": None, "buffer_size_mib": 1, "prefetch": False}


def stream(cache, *, seed=3, total_sequences=20, **data):
    settings, device = data_of(cache, **data), torch.device("cpu")
    return build_stream(
        settings, cache, context_length=CONTEXT_LENGTH, seed=seed, total_sequences=total_sequences, device=device
    )


def test_different_sequences_or_order_change_the_digest(tmp_path):
    cache = write_cache(tmp_path / "a")
    other = write_cache(tmp_path / "b", train=small_tokens(129, seed=9))
    streams = [
        stream(cache),
        stream(cache, seed=4),
        stream(cache, **V1),
        stream(cache, shuffle_group_size=3),
        stream(cache, fixed_tokens=80),
        stream(other),
    ]
    assert len({*(candidate.digest(20) for candidate in streams), streams[0].digest(19)}) == 7


def test_equivalent_streams_have_the_same_digest(tmp_path):
    cache, expected = write_cache(tmp_path / "a"), stream(write_cache(tmp_path / "b")).digest(20)
    grown = write_cache(tmp_path / "grown", train=np.concatenate([small_tokens(129, seed=1), small_tokens(50)]))
    whole = stream(cache)
    for candidate in (
        whole,
        stream(grown),
        SplitStream(whole, 2),
        SharedStream(whole, 2),
        SeparateStreams([whole, whole]),
    ):
        assert candidate.digest(20) == expected
