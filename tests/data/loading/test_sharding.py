"""Distribution of the training stream to packed workers and ranks, across shuffle groups and epochs."""

from contextlib import closing
from pathlib import Path

import pytest
import torch
from torch import Tensor

from llama_c4.config.errors import CheckpointError
from llama_c4.data.cache import TokenCache
from llama_c4.data.loading.loader import SequenceStream, build_stream
from llama_c4.data.loading.sharding import RankStream, SeparateStreams, SharedStream, SplitStream
from llama_c4.training_plan import TrainingPlan
from tests.data.small_cache import CONTEXT_LENGTH, markov, reader_threads, write_cache

# 28 sequences out of shuffle groups of 5 or 6, in updates of 8: neither groups nor epochs end where an update does.
PLAN = TrainingPlan(context_length=CONTEXT_LENGTH, batch_sequences=8, boundaries=(12, 24, 28))
LOADERS = {"v2": {}, "v1": {"loader": "v1", "shuffle_group_size": None, "buffer_size_mib": 1, "prefetch": False}}


@pytest.fixture
def cache(tmp_path: Path) -> TokenCache:
    return write_cache(tmp_path / "cache")


def plain(cache: TokenCache, *, seed: int = 42, loader: str = "v2") -> SequenceStream:
    return build_stream(
        markov(cache, **LOADERS[loader]),
        cache,
        context_length=CONTEXT_LENGTH,
        seed=seed,
        total_sequences=PLAN.total_sequences,
        device=torch.device("cpu"),
    )


def read(stream: SequenceStream, *, start: int = 0, micro_batch: int = 8) -> Tensor:
    """Read the plan's micro-steps from `start`, as training does. Returns inputs and targets, [N, sequences, 2·T]."""
    parts = []
    for update in map(PLAN.update, range(PLAN.num_updates)):
        position = max(update.first_sequence, start)
        while position < update.end_sequence:
            count = min(micro_batch, update.end_sequence - position)
            batch = stream.batch(position, count)
            assert batch.num_targets == batch.targets.numel() and batch.tokens.is_contiguous()
            parts.append(torch.cat((batch.tokens, batch.targets), dim=-1))
            position += count
    stream.close()
    return torch.cat(parts, dim=-2)


@pytest.mark.parametrize("loader", LOADERS)
@pytest.mark.parametrize("workers", [1, 2, 4])
def test_workers_read_sequences_round_robin_across_groups_and_epochs(
    workers: int, loader: str, cache: TokenCache
) -> None:
    stream = read(plain(cache, loader=loader))
    per_worker = read(SplitStream(plain(cache, loader=loader), workers))
    assert per_worker.shape[:2] == (workers, 28 // workers)
    for i in range(workers):
        assert torch.equal(per_worker[i], stream[i::workers])


def test_workers_partition_the_stream(cache: TokenCache) -> None:
    stream, per_worker = read(plain(cache)), read(SplitStream(plain(cache), 4))
    rows = [tuple(row.tolist()) for row in per_worker.flatten(0, 1)]
    assert len(set(rows)) == 28  # random tokens: a sequence that is read twice would show
    assert sorted(rows) == sorted(tuple(row.tolist()) for row in stream)
    assert torch.equal(per_worker, read(SplitStream(plain(cache), 4)))
    assert not torch.equal(per_worker, read(SplitStream(plain(cache, seed=43), 4)))


def test_split_stream_resumes_at_a_later_position(cache: TokenCache) -> None:
    whole = read(SplitStream(plain(cache), 4))
    for start in (8, 12, 20, 24):
        assert torch.equal(read(SplitStream(plain(cache), 4), start=start), whole[:, start // 4 :])


def test_split_stream_rejects_unaligned_reads(cache: TokenCache) -> None:
    stream = SplitStream(plain(cache), 4)
    with pytest.raises(ValueError, match=r"position 6 .* 4 workers"):
        stream.batch(6, 4)
    with pytest.raises(ValueError, match=r"6 rows .* 4 workers"):
        stream.batch(0, 6)


@pytest.mark.parametrize("micro_batch", [1, 3, 8])
def test_shared_and_separate_streams_match_single_runs(micro_batch: int, cache: TokenCache) -> None:
    shared = read(SharedStream(plain(cache), 3), micro_batch=micro_batch)
    separate = read(SeparateStreams([plain(cache, seed=seed) for seed in (42, 7, 42)]), micro_batch=micro_batch)
    for worker, seed in enumerate((42, 7, 42)):
        assert torch.equal(shared[worker], read(plain(cache)))
        assert torch.equal(separate[worker], read(plain(cache, seed=seed)))


def test_only_a_matching_state_is_accepted(cache: TokenCache) -> None:
    for stream in (SplitStream(plain(cache), 4), SharedStream(plain(cache), 4)):
        stream.load_state_dict(stream.state_dict(8))
    separate = SeparateStreams([plain(cache, seed=seed) for seed in (1, 2)])
    separate.load_state_dict(separate.state_dict(8))
    exchanged = SeparateStreams([plain(cache, seed=seed) for seed in (2, 1)])
    with pytest.raises(CheckpointError, match="seed"):
        exchanged.load_state_dict(separate.state_dict(8))
    with pytest.raises(CheckpointError, match="1 workers"):
        SeparateStreams([plain(cache, seed=1)]).load_state_dict(separate.state_dict(8))
    with pytest.raises(CheckpointError, match="2 workers"):
        separate.load_state_dict(SplitStream(plain(cache), 2).state_dict(8))


def test_closing_ends_every_background_reader(cache: TokenCache) -> None:
    before = len(reader_threads())
    separate = SeparateStreams([plain(cache, seed=seed) for seed in (1, 2, 3)])
    for position in (0, 8, 16):
        separate.batch(position, 4)
    separate.close()
    for stream in (SplitStream(plain(cache), 4), SharedStream(plain(cache), 4)):
        stream.batch(0, 8)
        stream.close()
        with pytest.raises(ValueError, match="closed"):
            stream.batch(0, 8)
    assert len(reader_threads()) == before


@pytest.mark.parametrize("share_sizes", [(3, 3, 3), (3, 3, 1), (3, 0, 0), (2, 0, 0)])
def test_shares_of_the_ranks_partition_the_batch(share_sizes: tuple[int, ...], cache: TokenCache) -> None:
    first = 5
    count = sum(share_sizes)
    with closing(plain(cache)) as stream:
        whole = stream.batch(first, count)
    shares = []
    for rank in range(len(share_sizes)):
        with closing(RankStream(plain(cache), rank=rank, micro_batch_size=3, context_length=CONTEXT_LENGTH)) as stream:
            shares.append(stream.batch(first, count))
    assert tuple(len(share.tokens) for share in shares) == share_sizes
    assert torch.equal(torch.cat([share.tokens for share in shares]), whole.tokens)
    assert torch.equal(torch.cat([share.targets for share in shares]), whole.targets)
