"""Loading against other libraries, side by side: the same tokens, one machine, one run.

Prepares a cache of 97,656 blocks of 1,024 tokens (200 MB), and the same tokens in the form of every other loader. Each
delivers shuffled epochs of int64 batches of 32 blocks. Every epoch runs in a process of its own, with one torch thread,
and the loaders take turns, A B C A B C …. Imports are not timed, opening is. A first, uncounted epoch of each checks
that it delivers every block exactly once, and brings the files into the page cache.

Reported are millions of tokens per second of processor time (of the whole process tree, so that a busy neighbour hardly
matters) and of the clock, medians over the rounds; and how many times as fast the first candidate is, as the median of
the rounds' ratios. Ours delivers inputs and targets, the others only blocks.

    python -m llama_c4.benchmark.loading --litdata-python litdata-env/bin/python

litdata wants torchvision, which replaces a CPU build of torch; so it gets an environment of its own:

    python -m venv litdata-env && litdata-env/bin/pip install --no-deps litdata
    litdata-env/bin/pip install boto3 filelock lightning-utilities obstore requests tifffile urllib3
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import Any, final

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, default_convert

from llama_c4.config.compose import compose_config
from llama_c4.data.cache import TokenCache
from llama_c4.data.loading.loader_v2 import open_group_stream
from llama_c4.data.preparation.prepare import prepare
from llama_c4.runtime.hardware.memory import peak_memory_bytes
from llama_c4.tuning.cli import Columns, parser_of, report, times
from llama_c4.tuning.interleave import Result, Turns, cpu_seconds, take_fresh_turns, take_turns

SEED = 42


@final
@dataclass(frozen=True)
class Blocks:
    """What is loaded.

    Attributes:
        folder: Has it in the form of every loader: `cache`, `tokens.bin`, `arrow`, `litdata`.
        rows: Blocks of an epoch.
        context_length: T, tokens of a block.
        batch_size: Blocks of a batch.
    """

    folder: Path
    rows: int
    context_length: int
    batch_size: int

    @property
    def tokens(self) -> np.ndarray:
        """All blocks as they lie in the file, uint16 [rows, T], mapped."""
        return np.memmap(self.folder / "tokens.bin", dtype="<u2", mode="r").reshape(self.rows, self.context_length)

    @property
    def shuffled(self) -> Iterator[np.ndarray]:
        """Row numbers of every batch."""
        order = np.random.default_rng(SEED).permutation(self.rows)
        return (order[at : at + self.batch_size] for at in range(0, self.rows, self.batch_size))


# --- ours -------------------------------------------------------------------------------------------------------------


def write_tokens(blocks: Blocks, *, shard_tokens: int) -> None:
    """Prepare a cache, and write its tokens into one file for the others."""
    size = blocks.rows * blocks.context_length
    words = [f"data.cache_dir={blocks.folder / 'cache'}", f"data.shard_tokens={shard_tokens}"]
    config = compose_config(["data=markov", *words, f"data.train_tokens={size + 1}", "data.validation_tokens=2"])
    vocab_size = config.model.vocab_size
    cache = prepare(config.data, vocab_size=vocab_size, context_length=1, train_tokens_needed=None, progress=False)
    cache.train.read(0, size).astype("<u2", copy=False).tofile(blocks.folder / "tokens.bin")


def _ours(blocks: Blocks, *, prefetch: bool) -> Iterator[Tensor]:
    stream = open_group_stream(
        TokenCache.open(blocks.folder / "cache"),
        context_length=blocks.context_length,
        group_size=2,
        seed=SEED,
        total_blocks=blocks.rows,
        device=torch.device("cpu"),
        prefetch=prefetch,
    )
    for first in range(0, blocks.rows, blocks.batch_size):
        yield stream.batch(first, min(blocks.batch_size, blocks.rows - first)).tokens
    stream.close()


# --- a bare gather from a mapped file, and the same behind worker processes -------------------------------------------


def _memmap(blocks: Blocks) -> Iterator[Tensor]:
    tokens = blocks.tokens
    return (torch.from_numpy(tokens[rows].astype(np.int64)) for rows in blocks.shuffled)


class _MappedRows(Dataset[Tensor]):
    def __init__(self, blocks: Blocks) -> None:
        self.tokens = blocks.tokens

    def __len__(self) -> int:
        return len(self.tokens)

    def __getitems__(self, rows: list[int]) -> Tensor:
        return torch.from_numpy(self.tokens[rows].astype(np.int64))


def _memmap_with_workers(blocks: Blocks) -> Iterator[Tensor]:
    rows, size = _MappedRows(blocks), blocks.batch_size
    return iter(DataLoader(rows, batch_size=size, shuffle=True, num_workers=2, collate_fn=default_convert))


# --- Hugging Face datasets (Arrow) ------------------------------------------------------------------------------------


def _write_arrow(blocks: Blocks) -> None:
    import datasets
    import pyarrow

    datasets.disable_progress_bars()
    rows = pyarrow.FixedSizeListArray.from_arrays(pyarrow.array(blocks.tokens.reshape(-1)), blocks.context_length)
    datasets.Dataset(pyarrow.table({"tokens": rows})).save_to_disk(str(blocks.folder / "arrow"))


def _arrow_rows(blocks: Blocks) -> Any:
    import datasets

    return datasets.load_from_disk(str(blocks.folder / "arrow")).with_format("numpy")


def _arrow(blocks: Blocks) -> Iterator[Tensor]:
    table = _arrow_rows(blocks)
    return (torch.from_numpy(table[rows.tolist()]["tokens"].astype(np.int64)) for rows in blocks.shuffled)


def _arrow_dataloader(blocks: Blocks) -> Iterator[Tensor]:
    return iter(DataLoader(_arrow_rows(blocks), batch_size=blocks.batch_size, shuffle=True, collate_fn=_stack_rows))


def _stack_rows(rows: list[dict[str, np.ndarray]]) -> Tensor:
    return torch.from_numpy(np.stack([row["tokens"] for row in rows]).astype(np.int64))


# --- litdata ----------------------------------------------------------------------------------------------------------


def _write_litdata(blocks: Blocks) -> None:
    from litdata import optimize
    from litdata.streaming.item_loader import TokensLoader

    optimize(
        fn=partial(_litdata_rows, blocks),
        inputs=list(range(0, blocks.rows, 4096)),
        output_dir=str(blocks.folder / "litdata"),
        chunk_bytes="64MB",
        item_loader=TokensLoader(),
        num_workers=1,
        verbose=False,
    )


def _litdata_rows(blocks: Blocks, start: int) -> Iterator[Tensor]:
    yield torch.from_numpy(blocks.tokens[start : start + 4096].reshape(-1).copy())


def _litdata(blocks: Blocks) -> Iterator[Tensor]:
    from litdata import StreamingDataLoader, StreamingDataset
    from litdata.streaming.item_loader import TokensLoader

    loader = TokensLoader(block_size=blocks.context_length)
    rows = StreamingDataset(str(blocks.folder / "litdata"), item_loader=loader, shuffle=True, seed=SEED)
    return (batch.long() for batch in StreamingDataLoader(rows, batch_size=blocks.batch_size, num_workers=0))


# --- the comparison ---------------------------------------------------------------------------------------------------


@final
@dataclass(frozen=True)
class Loader:
    """How a loader delivers an epoch, how it gets its form of the data, and what it imports before the clock starts."""

    epoch: Callable[[Blocks], Iterator[Tensor]]
    write: Callable[[Blocks], None] = lambda blocks: None
    library: str = "torch"


LOADERS = {
    "llama_c4": Loader(partial(_ours, prefetch=True)),
    "llama_c4, no prefetch": Loader(partial(_ours, prefetch=False)),
    "numpy memmap": Loader(_memmap),
    "memmap, DataLoader, 2 workers": Loader(_memmap_with_workers),
    "datasets (Arrow), own loop": Loader(_arrow, _write_arrow, "datasets"),
    "datasets (Arrow), DataLoader": Loader(_arrow_dataloader, _write_arrow, "datasets"),
    "litdata TokensLoader": Loader(_litdata, _write_litdata, "litdata"),
}


def _ready(name: str, packages: str) -> Loader:
    """Import a loader's library, if need be from the folder of packages of another environment."""
    torch.set_num_threads(1)
    sys.path.append(packages)  # the last place, so that nothing else comes from there
    import_module(LOADERS[name].library)
    return LOADERS[name]


def _check(name: str, packages: str, blocks: Blocks, turns: Turns) -> Result:
    """Write the loader's data, and deliver an epoch: `sums` of it."""
    loader = _ready(name, packages)
    loader.write(blocks)
    return {"sums": sums(loader.epoch(blocks))}


def sums(batches: Iterator[Tensor]) -> list[int]:
    """Tokens, the sum of their ids, and that of the squares of the blocks' sums: equal where the blocks are."""
    found = np.zeros(3, np.int64)
    for batch in batches:
        rows = batch.sum(dim=1)
        found += [batch.numel(), int(rows.sum()), int((rows**2).sum())]
    return found.tolist()


def _epoch(name: str, packages: str, blocks: Blocks, turns: Turns) -> Result:
    loader = _ready(name, packages)
    start, computed, tokens, first = time.perf_counter(), cpu_seconds(), 0, 0.0
    for batch in loader.epoch(blocks):
        first = first or time.perf_counter() - start
        tokens += batch.numel()
    return {
        "seconds": time.perf_counter() - start,
        "cpu_seconds": cpu_seconds() - computed,
        "first_batch_seconds": first,
        "peak_bytes": peak_memory_bytes(torch.device("cpu")) or 0,
    }


def measure(blocks: Blocks, *, names: Sequence[str], rounds: int, packages: str) -> dict[str, Result]:
    """Write the data of all loaders, check what each delivers, and let them take turns.

    Args:
        blocks: What they load; its folder has the tokens already.
        names: Of `LOADERS`.
        rounds: Counted epochs of each.
        packages: Folder in which litdata is looked for last.
    """
    checked = take_turns({name: partial(_check, name, packages, blocks) for name in names})
    refuse_losses(checked, sums(_memmap(blocks)))
    sound = [name for name, result in checked.items() if result["status"] == "measured"]
    epochs = {name: partial(_epoch, name, packages, blocks) for name in sound}
    return checked | take_fresh_turns(epochs, rounds=rounds)


def refuse_losses(checked: Mapping[str, Result], truth: list[int]) -> None:
    """Raise SystemExit for a loader that did not deliver every block once."""
    for name, result in checked.items():
        if result.get("sums", truth) != truth:
            raise SystemExit(f"{name} does not deliver the tokens once: {result['sums']} instead of {truth}")


def main(words: Sequence[str] | None = None) -> None:
    """Measure and print a table and one line of JSON."""
    shape = {"rows": 97_656, "context_length": 1024, "batch_size": 32, "shard_tokens": 8138 * 1024}  # 12 whole shards
    parser = parser_of(__doc__, **shape, rounds=5)
    parser.add_argument("--candidates", nargs="+", choices=LOADERS, default=list(LOADERS))
    parser.add_argument("--litdata-python", default=sys.executable, metavar="PATH")
    options = parser.parse_args(words)
    where = [options.litdata_python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))"]
    try:
        packages = subprocess.run(where, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError) as error:
        parser.error(f"argument --litdata-python: {error}; name the interpreter that has litdata, or leave it out")
    with tempfile.TemporaryDirectory() as folder:
        blocks = Blocks(Path(folder), options.rows, options.context_length, options.batch_size)
        write_tokens(blocks, shard_tokens=options.shard_tokens)
        results = measure(blocks, names=options.candidates, rounds=options.rounds, packages=packages)
    first = results[options.candidates[0]]

    def rate(key: str, row: Result) -> str:
        rates = [options.rows * options.context_length / seconds / 1e6 for seconds in row[key]]
        return f"{median(rates):.1f} ({min(rates):.0f}..{max(rates):.0f})"

    columns: Columns = {
        "M tokens/CPU-s": partial(rate, "cpu_seconds"),
        "M tokens/s": partial(rate, "seconds"),
        "ours is (CPU)": lambda row: times(row, first, "cpu_seconds"),
        "ours is (clock)": lambda row: times(row, first),
        "first batch s": lambda row: f"{median(row['first_batch_seconds']):.3f}",
        "peak MiB": lambda row: f"{max(row['peak_bytes']) / 2**20:.0f}",
    }
    report("loading", options, columns, results)


if __name__ == "__main__":
    main()
