"""Preparation of a token cache: from a source of documents, or of synthetic tokens, to shards and a manifest.

A cache grows in `NAME.partial` under a lock and becomes `NAME` in one rename at the end, so what bears the name is
complete. Every full shard is noted once it is synced; after an interruption of any kind the same command continues
behind the last of them. A cache that is too small is extended the same way, behind its last full shard.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any, Protocol

from llama_c4.config.composition.cache_defaults import PLACE_KEYS, PLACES
from llama_c4.config.errors import DataError
from llama_c4.config.formatting import counted
from llama_c4.config.schema import DataConfig, MarkovConfig, TextConfig, TokenFilesConfig
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import capacity_fault, check_cache
from llama_c4.data.preparation.markov import MarkovPreparation
from llama_c4.data.preparation.packed_rows import PackedTextPreparation, TokenFilesPreparation
from llama_c4.data.preparation.partial_cache import WorkingFolder, claim_working_folder
from llama_c4.data.preparation.progress import PreparationDisplay
from llama_c4.data.preparation.shards import DiskFull, disk_faults
from llama_c4.data.preparation.text import TextPreparation
from llama_c4.runtime.atomic_io import json_text, write_text
from llama_c4.runtime.stop_signals import EXIT_STOPPED

__all__ = ["capacity_fault", "check_cache", "exit_on_sigterm", "prepare"]


def prepare(
    data: DataConfig,
    *,
    vocab_size: int,
    context_length: int,
    train_tokens_needed: int | None,
    verify: bool = False,
    progress: bool,
) -> TokenCache:
    """Build the token cache of a configuration at `data.cache_dir`, or reuse, continue or extend the one there.

    An existing cache is compared with the configuration and hashed whole; if it holds enough it is returned as it is.
    If not, more shards are added behind its full ones: those stay as they are, byte for byte, and so do all its
    training tokens, of which it has more now. The bytes do not depend on the number of processes, nor on how often
    the preparation was interrupted.

    Args:
        data: The configuration of the data.
        vocab_size: V of the model.
        context_length: T, targets of a block; a cache without one block is refused.
        train_tokens_needed: What the run's loader needs (see `order.tokens_needed`); decides where `data.train_tokens`
            is null and the source is the hub.
        verify: Build nothing: the cache must be there, and is compared and hashed.
        progress: Whether to say how it goes, on standard error.
    Returns:
        The opened cache.
    Raises:
        DataError: Nothing to read, something damaged, no space, a cache of other settings, one in preparation by
            another process. The full shards of a text so far are kept.
        SystemExit: 75 on SIGTERM; the same is kept.
    """
    path = Path(data.cache_dir)
    with exit_on_sigterm(), PreparationDisplay(enabled=progress) as display:
        preparation: _Preparation
        if isinstance(data, MarkovConfig):
            preparation = MarkovPreparation(data, vocab_size=vocab_size, display=display)
        elif isinstance(data, TokenFilesConfig):
            preparation = TokenFilesPreparation(
                data,
                vocab_size=vocab_size,
                context_length=context_length,
                train_tokens_needed=train_tokens_needed,
                display=display,
            )
        elif data.longest_document is not None:
            preparation = PackedTextPreparation(
                data,
                vocab_size=vocab_size,
                context_length=context_length,
                train_tokens_needed=train_tokens_needed,
                display=display,
            )
        else:
            preparation = TextPreparation(
                data, vocab_size=vocab_size, train_tokens_needed=train_tokens_needed, display=display
            )
        cache = _existing(path)
        if verify or (cache is not None and preparation.is_enough(cache)):
            cache = cache or TokenCache.open(path)  # which says that there is none
            preparation.check_base(cache)
            has_places = verify or (path / PLACES).exists() or not os.access(path, os.W_OK)
        else:
            cache, has_places = _build(path, preparation), False
        if not has_places and not isinstance(data, MarkovConfig):
            _keep_places(path, data)
    if cache.train.num_blocks(context_length) == 0:
        raise DataError(
            f"data.cache_dir={path}: {cache.train.num_tokens} training tokens hold no block of "
            f"model.context_length={context_length} targets; take more text or a shorter context"
        )
    return cache


def _keep_places(path: Path, data: TextConfig | TokenFilesConfig) -> None:
    """Note where texts and tokenizer lay, so that the cache can be extended by its folder alone."""
    names = [key.removeprefix("data.") for key in PLACE_KEYS]
    with disk_faults(path):
        write_text(path / PLACES, json_text({name: getattr(data, name) for name in names if hasattr(data, name)}))


class _Preparation(Protocol):
    """What is to be prepared."""

    def is_enough(self, cache: TokenCache) -> bool:
        """Whether a cache holds the tokens asked for."""

    def check_base(self, cache: TokenCache) -> None:
        """Raise DataError unless a cache is of these settings and every shard of it is unharmed."""

    def build(self, work: WorkingFolder, base: TokenCache | None) -> dict[str, Any]:
        """Write what `base` does not hold into the working folder, and give the manifest, but for its identity."""


def _existing(path: Path) -> TokenCache | None:
    if not path.exists() or (path.is_dir() and not any(path.iterdir())):
        return None
    return TokenCache.open(path)


def _build(path: Path, preparation: _Preparation) -> TokenCache:
    with claim_working_folder(path) as work:
        base = _existing(path)  # another process may have finished it before we got the lock
        if base is not None:
            preparation.check_base(base)
            if preparation.is_enough(base):
                work.discard()
                return base
        try:
            return work.publish(preparation.build(work, base))
        except DiskFull as error:
            work.discard_if_empty()
            if not work.num_shards:
                raise
            along = "that folder is" if base is None else "that folder and the cache are"
            raise DataError(
                f"{error}: {work.path} keeps {counted(work.num_shards, 'shard')}, behind which it goes on; on another "
                f"disk it starts from the beginning, unless {along} moved along"
            ) from error
        except BaseException:
            work.discard_if_empty()
            raise


@contextmanager
def exit_on_sigterm(*, owns_process: bool = False) -> Generator[None, None, None]:
    """Turn SIGTERM into SystemExit(75), so that worker processes are shut down. Acts only in the main thread.

    Args:
        owns_process: Keep ignoring SIGTERM after that exit, so that a repeated signal cannot change the exit code.
            Otherwise the previous handler is always restored.
    """
    if threading.current_thread() is not threading.main_thread() or signal.getsignal(signal.SIGTERM) is _exit:
        yield
        return
    previous = signal.signal(signal.SIGTERM, _exit)
    try:
        yield
    finally:
        if not owns_process or signal.getsignal(signal.SIGTERM) is _exit:
            signal.signal(signal.SIGTERM, signal.SIG_DFL if previous is None else previous)


def _exit(signum: int, frame: FrameType | None) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a second signal would interrupt the cleanup
    raise SystemExit(EXIT_STOPPED)
