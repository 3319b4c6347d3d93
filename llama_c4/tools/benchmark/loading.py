"""Benchmark data loading against other libraries, with the same tokens on the same machine.

Prepares a cache of 97,656 sequences of 1,024 tokens (200 MB), and the same tokens in each other loader's format. Every
loader yields shuffled epochs of int64 batches of 32 sequences. Each epoch runs in a new process with one torch thread,
and the loaders are interleaved (A B C A B C …). Opening the data is timed, imports are not. An untimed first epoch
checks that each loader yields every sequence exactly once, and warms the page cache.

The table shows millions of tokens per second of CPU time (of the whole process tree, which is insensitive to other
load) and of wall time, as medians over the rounds. "our speedup" compares the first candidate (llama_c4 by default)
with each loader, as the median of the per-round ratios. Our loader yields inputs and targets; the others yield only
inputs.

    python -m llama_c4.tools.benchmark.loading --litdata-python litdata-env/bin/python

litdata depends on torchvision, which would replace a CPU build of torch, so install it in a separate environment:

    python -m venv litdata-env && litdata-env/bin/pip install --no-deps litdata
    litdata-env/bin/pip install boto3 filelock lightning-utilities obstore requests tifffile urllib3
"""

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

from llama_c4.config.formatting import parse_path
from llama_c4.data.cache import TokenCache
from llama_c4.data.loading.loader import open_group_stream
from llama_c4.data.preparation.prepare import prepare
from llama_c4.run.compose import compose_config
from llama_c4.runtime.hardware.memory import read_peak_memory
from llama_c4.tools.profiling.cli import Columns, build_benchmark_parser, format_ratio, print_report
from llama_c4.tools.profiling.interleave import Result, Turns, cpu_seconds, run_interleaved, run_interleaved_fresh

SEED = 42
_LITDATA_ROWS = 4096
"""Sequences per input of litdata's `optimize`."""


@final
@dataclass(frozen=True)
class Corpus:
    """The benchmark dataset: equal-length token sequences.

    Attributes:
        folder: Contains the data in each loader's format: `cache`, `tokens.bin`, `arrow`, `litdata`.
        rows: Sequences per epoch.
        context_length: Tokens per sequence, T.
        batch_size: Sequences per batch.
    """

    folder: Path
    rows: int
    context_length: int
    batch_size: int

    @property
    def tokens(self) -> np.ndarray:
        """All sequences as a memory-mapped array, uint16 [rows, T]."""
        return np.memmap(self.folder / "tokens.bin", dtype="<u2", mode="r").reshape(self.rows, self.context_length)

    @property
    def batch_indices(self) -> Iterator[np.ndarray]:
        """Shuffled row indices of each batch."""
        order = np.random.default_rng(SEED).permutation(self.rows)
        return (order[start : start + self.batch_size] for start in range(0, self.rows, self.batch_size))


# --- ours -------------------------------------------------------------------------------------------------------------


def write_tokens(corpus: Corpus, *, shard_tokens: int) -> None:
    """Prepare a token cache, and copy its tokens to a flat file for the other loaders."""
    num_tokens = corpus.rows * corpus.context_length
    overrides = [
        "data=markov",
        f"data.cache_dir={corpus.folder / 'cache'}",
        f"data.shard_tokens={shard_tokens}",
        f"data.train_tokens={num_tokens + 1}",
        "data.validation_tokens=2",
    ]
    config = compose_config(overrides)
    vocab_size = config.model.vocab_size
    cache = prepare(config.data, vocab_size=vocab_size, context_length=1, train_tokens_needed=None, progress=False)
    tokens = cache.train.read(0, num_tokens)
    tokens.astype("<u2", copy=False).tofile(corpus.folder / "tokens.bin")


def _iter_llama_c4(corpus: Corpus, *, prefetch: bool) -> Iterator[Tensor]:
    stream = open_group_stream(
        TokenCache.open(corpus.folder / "cache"),
        context_length=corpus.context_length,
        group_size=2,
        seed=SEED,
        total_sequences=corpus.rows,
        device=torch.device("cpu"),
        prefetch=prefetch,
    )
    for first in range(0, corpus.rows, corpus.batch_size):
        yield stream.batch(first, min(corpus.batch_size, corpus.rows - first)).tokens
    stream.close()


# --- numpy memmap, with and without DataLoader workers ----------------------------------------------------------------


def _memmap(corpus: Corpus) -> Iterator[Tensor]:
    tokens = corpus.tokens
    return (torch.from_numpy(tokens[rows].astype(np.int64)) for rows in corpus.batch_indices)


class _MappedRows(Dataset[Tensor]):
    def __init__(self, corpus: Corpus) -> None:
        self.tokens = corpus.tokens

    def __len__(self) -> int:
        return len(self.tokens)

    def __getitems__(self, rows: list[int]) -> Tensor:
        return torch.from_numpy(self.tokens[rows].astype(np.int64))


def _memmap_with_workers(corpus: Corpus) -> Iterator[Tensor]:
    rows = _MappedRows(corpus)
    loader = DataLoader(rows, batch_size=corpus.batch_size, shuffle=True, num_workers=2, collate_fn=default_convert)
    return iter(loader)


# --- Hugging Face datasets (Arrow) ------------------------------------------------------------------------------------


def _write_arrow(corpus: Corpus) -> None:
    import datasets
    import pyarrow

    datasets.disable_progress_bars()
    flat_tokens = pyarrow.array(corpus.tokens.reshape(-1))
    rows = pyarrow.FixedSizeListArray.from_arrays(flat_tokens, corpus.context_length)
    dataset = datasets.Dataset(pyarrow.table({"tokens": rows}))
    dataset.save_to_disk(str(corpus.folder / "arrow"))


def _arrow_rows(corpus: Corpus) -> Any:
    import datasets

    return datasets.load_from_disk(str(corpus.folder / "arrow")).with_format("numpy")


def _arrow(corpus: Corpus) -> Iterator[Tensor]:
    table = _arrow_rows(corpus)
    return (torch.from_numpy(table[rows.tolist()]["tokens"].astype(np.int64)) for rows in corpus.batch_indices)


def _arrow_dataloader(corpus: Corpus) -> Iterator[Tensor]:
    return iter(DataLoader(_arrow_rows(corpus), batch_size=corpus.batch_size, shuffle=True, collate_fn=_stack_rows))


def _stack_rows(rows: list[dict[str, np.ndarray]]) -> Tensor:
    return torch.from_numpy(np.stack([row["tokens"] for row in rows]).astype(np.int64))


# --- litdata ----------------------------------------------------------------------------------------------------------


def _write_litdata(corpus: Corpus) -> None:
    from litdata import optimize
    from litdata.streaming.item_loader import TokensLoader

    optimize(
        fn=partial(_litdata_rows, corpus),
        inputs=list(range(0, corpus.rows, _LITDATA_ROWS)),
        output_dir=str(corpus.folder / "litdata"),
        chunk_bytes="64MB",
        item_loader=TokensLoader(),
        num_workers=1,
        verbose=False,
    )


def _litdata_rows(corpus: Corpus, start: int) -> Iterator[Tensor]:
    rows = corpus.tokens[start : start + _LITDATA_ROWS]
    yield torch.from_numpy(rows.reshape(-1).copy())


def _litdata(corpus: Corpus) -> Iterator[Tensor]:
    from litdata import StreamingDataLoader, StreamingDataset
    from litdata.streaming.item_loader import TokensLoader

    loader = TokensLoader(block_size=corpus.context_length)
    rows = StreamingDataset(str(corpus.folder / "litdata"), item_loader=loader, shuffle=True, seed=SEED)
    return (batch.long() for batch in StreamingDataLoader(rows, batch_size=corpus.batch_size, num_workers=0))


# --- the comparison ---------------------------------------------------------------------------------------------------


@final
@dataclass(frozen=True)
class Loader:
    """A loader's epoch iterator, the function that writes its data, and the library to import before timing."""

    epoch: Callable[[Corpus], Iterator[Tensor]]
    write: Callable[[Corpus], None] = lambda corpus: None
    library: str = "torch"


LOADERS = {
    "llama_c4": Loader(partial(_iter_llama_c4, prefetch=True)),
    "llama_c4, no prefetch": Loader(partial(_iter_llama_c4, prefetch=False)),
    "numpy memmap": Loader(_memmap),
    "memmap, DataLoader, 2 workers": Loader(_memmap_with_workers),
    "datasets (Arrow), own loop": Loader(_arrow, _write_arrow, "datasets"),
    "datasets (Arrow), DataLoader": Loader(_arrow_dataloader, _write_arrow, "datasets"),
    "litdata TokensLoader": Loader(_litdata, _write_litdata, "litdata"),
}


def _import_loader(name: str, packages: str) -> Loader:
    """Import a loader's library, falling back to the site-packages folder of another environment."""
    torch.set_num_threads(1)
    sys.path.append(packages)  # last, so that it shadows no installed package
    import_module(LOADERS[name].library)
    return LOADERS[name]


def _verify_loader(name: str, packages: str, corpus: Corpus, turns: Turns) -> Result:
    """Write the loader's data, run one epoch and return its checksums."""
    loader = _import_loader(name, packages)
    loader.write(corpus)
    return {"sums": compute_checksums(loader.epoch(corpus))}


def compute_checksums(batches: Iterator[Tensor]) -> list[int]:
    """Compute order-independent checksums: token count, sum of token IDs, and sum of squared per-sequence sums."""
    totals = np.zeros(3, np.int64)
    for batch in batches:
        sequence_sums = batch.sum(dim=1)
        totals += [batch.numel(), int(sequence_sums.sum()), int((sequence_sums**2).sum())]
    return totals.tolist()


def _time_epoch(name: str, packages: str, corpus: Corpus, turns: Turns) -> Result:
    loader = _import_loader(name, packages)
    first_batch_seconds = 0.0
    start = time.perf_counter()
    cpu_start = cpu_seconds()
    for _ in loader.epoch(corpus):
        if not first_batch_seconds:
            first_batch_seconds = time.perf_counter() - start
    return {
        "seconds": time.perf_counter() - start,
        "cpu_seconds": cpu_seconds() - cpu_start,
        "first_batch_seconds": first_batch_seconds,
        "peak_bytes": read_peak_memory(torch.device("cpu")) or 0,
    }


def measure(corpus: Corpus, *, names: Sequence[str], rounds: int, packages: str) -> dict[str, Result]:
    """Write each loader's data, verify its output, then time interleaved epochs.

    Args:
        corpus: The dataset. Its folder must already contain the tokens.
        names: Keys of `LOADERS`.
        rounds: Timed epochs per loader.
        packages: Fallback site-packages folder for litdata.
    """
    checked = run_interleaved({name: partial(_verify_loader, name, packages, corpus) for name in names})
    check_checksums(checked, compute_checksums(_memmap(corpus)))
    working = [name for name, result in checked.items() if result["status"] == "measured"]
    epochs = {name: partial(_time_epoch, name, packages, corpus) for name in working}
    return checked | run_interleaved_fresh(epochs, rounds=rounds)


def check_checksums(checked: Mapping[str, Result], expected: list[int]) -> None:
    """Raise SystemExit if a loader did not yield every sequence exactly once."""
    for name, result in checked.items():
        if result.get("sums", expected) != expected:
            raise SystemExit(
                f"{name} did not yield every sequence exactly once: checksums {result['sums']}, expected {expected}"
            )


def main(args: Sequence[str] | None = None) -> None:
    """Run the benchmark, and print a table and one line of JSON."""
    shape = {"rows": 97_656, "context_length": 1024, "batch_size": 32, "shard_tokens": 8138 * 1024}  # 12 whole shards
    parser = build_benchmark_parser(__doc__, **shape, rounds=5)
    parser.add_argument("--candidates", nargs="+", choices=LOADERS, default=list(LOADERS))
    parser.add_argument("--litdata-python", type=parse_path, default=sys.executable, metavar="PATH")
    options = parser.parse_args(args)

    command = [str(options.litdata_python), "-c", "import sysconfig; print(sysconfig.get_path('purelib'))"]
    try:
        packages = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError) as error:
        parser.error(f"argument --litdata-python: {error}. Pass an interpreter that has litdata, or omit the option.")

    with tempfile.TemporaryDirectory() as folder:
        corpus = Corpus(Path(folder), options.rows, options.context_length, options.batch_size)
        write_tokens(corpus, shard_tokens=options.shard_tokens)
        results = measure(corpus, names=options.candidates, rounds=options.rounds, packages=packages)
    first_result = results[options.candidates[0]]

    def format_throughput(key: str, row: Result) -> str:
        rates = [options.rows * options.context_length / seconds / 1e6 for seconds in row[key]]
        return f"{median(rates):.1f} ({min(rates):.0f}..{max(rates):.0f})"

    columns: Columns = {
        "M tokens/CPU-s": partial(format_throughput, "cpu_seconds"),
        "M tokens/s": partial(format_throughput, "seconds"),
        "our speedup (CPU)": lambda row: format_ratio(row, first_result, "cpu_seconds"),
        "our speedup (wall)": lambda row: format_ratio(row, first_result),
        "first batch s": lambda row: f"{median(row['first_batch_seconds']):.3f}",
        "peak MiB": lambda row: f"{max(row['peak_bytes']) / 2**20:.0f}",
    }
    print_report("loading", options, columns, results)


if __name__ == "__main__":
    main()
