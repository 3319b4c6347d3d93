"""Benchmark tokenization against `datasets.map`, interleaved, with the same files, tokenizer and process count.

Each measurement runs in a new process. We measure the CPU time of its whole process tree, excluding imports and loading
the tokenizer. Unlike wall time, CPU time is insensitive to other load on the machine.

* `prepare`: from json.gz files to the finished token cache. Includes decompression, process startup, tokenization,
  shuffling, EOS insertion, and writing and hashing the shards.
* `prepare, no word cache`: the same, with all text encoded by the `tokenizers` library in batches.
* `datasets.map`: from Arrow to Arrow, with a batched `PreTrainedTokenizerFast`. Excludes decompression and the
  conversion to uint16. `datasets load` measures the decompression to Arrow.

    python -m llama_c4.tools.benchmark.preparation --files DIR --tokenizer DIR/tokenizer.json --processes 2
"""

import argparse
import os
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from unittest import mock

from llama_c4.data.preparation.prepare import prepare
from llama_c4.data.tokenization import document_encoder
from llama_c4.data.tokenization.tokenizer import read_tokenizer
from llama_c4.run.compose import compose_config
from llama_c4.tools.profiling.cli import build_benchmark_parser, format_ratio, print_report
from llama_c4.tools.profiling.interleave import Result, Turns, cpu_seconds, run_interleaved_fresh

Work = Callable[[], int]
"""The timed function, which returns the number of tokens."""


def _prepare(options: argparse.Namespace, arrow_dir: Path, work_dir: Path) -> Work:
    files = [f"data.files={options.files}", f"data.tokenizer={options.tokenizer}"]
    settings = [f"data.eos_token={options.eos_token}", f"data.prepare_processes={options.processes}"]
    config = compose_config(["data=c4_files", *files, *settings, f"data.cache_dir={work_dir}"])
    vocab_size = read_tokenizer(Path(options.tokenizer), eos_token=options.eos_token).vocab_size

    def work() -> int:
        cache = prepare(config.data, vocab_size=vocab_size, context_length=1, train_tokens_needed=None, progress=False)
        return cache.train.num_tokens + cache.validation.num_tokens

    return work


def _prepare_without_word_cache(options: argparse.Namespace, arrow_dir: Path, work_dir: Path) -> Work:
    # Without a word rule, the encoder passes whole documents to the library.
    disable_word_cache = mock.patch.object(document_encoder, "build_word_rule", new=lambda settings: None)
    return disable_word_cache(_prepare(options, arrow_dir, work_dir))


def _datasets_load(options: argparse.Namespace, arrow_dir: Path, work_dir: Path) -> Work:
    import datasets

    datasets.disable_progress_bars()

    def work() -> int:
        files = [str(path) for path in sorted(Path(options.files).glob("c4-*.json.gz"))]
        load_options = {"split": "train", "cache_dir": str(work_dir), "num_proc": options.processes}
        datasets.load_dataset("json", data_files=files, **load_options).save_to_disk(str(arrow_dir))
        return 0

    return work


def _datasets_map(options: argparse.Namespace, arrow_dir: Path, work_dir: Path) -> Work:
    import datasets
    from transformers import PreTrainedTokenizerFast

    datasets.disable_progress_bars()
    tokenizer = PreTrainedTokenizerFast(tokenizer_file=options.tokenizer)
    loaded = datasets.load_from_disk(str(arrow_dir))
    eos = read_tokenizer(Path(options.tokenizer), eos_token=options.eos_token).eos_id

    def tokenize(batch: dict[str, list[str]]) -> dict[str, list[list[int]]]:
        encoded = tokenizer(
            batch["text"], add_special_tokens=False, return_attention_mask=False, return_token_type_ids=False
        )
        return {"input_ids": [[*ids, eos] for ids in encoded["input_ids"]]}

    def work() -> int:
        tokenized = loaded.map(
            tokenize,
            batched=True,
            num_proc=options.processes,
            remove_columns=loaded.column_names,
            cache_file_name=str(work_dir / "tokens.arrow"),
        )
        return sum(len(chunk.values) for chunk in tokenized.data.column("input_ids").chunks)

    return work


CANDIDATES: dict[str, Callable[[argparse.Namespace, Path, Path], Work]] = {
    "prepare": _prepare,
    "datasets load": _datasets_load,
    "datasets.map": _datasets_map,
    "prepare, no word cache": _prepare_without_word_cache,
}
"""Setup function of each candidate. It takes the options, the shared Arrow folder and an empty working folder."""


def _measure(name: str, options: argparse.Namespace, arrow_dir: Path, turns: Turns) -> Result:
    os.environ.update({"HF_HUB_OFFLINE": "1", "TOKENIZERS_PARALLELISM": "false"})
    with tempfile.TemporaryDirectory(dir=arrow_dir.parent) as work_dir:
        work = CANDIDATES[name](options, arrow_dir, Path(work_dir))
        start = time.perf_counter()
        cpu_start = cpu_seconds()
        num_tokens = work()
        seconds = time.perf_counter() - start
        cpu_time = cpu_seconds() - cpu_start
    cpu_seconds_per_token = cpu_time / num_tokens if num_tokens else 0.0
    return {
        "tokens": num_tokens,
        "cpu_seconds": cpu_time,
        "seconds": seconds,
        "cpu_seconds_per_token": cpu_seconds_per_token,
    }


def main(args: Sequence[str] | None = None) -> None:
    """Run the benchmark, and print a table and one line of JSON."""
    parser = build_benchmark_parser(__doc__, processes=2, rounds=5)
    parser.add_argument("--files", required=True, help="folder of c4-train.* and c4-validation.* json.gz files")
    parser.add_argument("--tokenizer", required=True, help="tokenizer.json")
    parser.add_argument("--eos-token", default="</s>")
    options = parser.parse_args(args)
    with tempfile.TemporaryDirectory() as folder:
        arrow_dir = Path(folder) / "rows"
        candidates = {name: partial(_measure, name, options, arrow_dir) for name in CANDIDATES}
        results = run_interleaved_fresh(candidates, rounds=options.rounds)

    def format_range(row: Result) -> str:
        seconds = row["cpu_seconds"]
        return f"{median(seconds):.2f} ({min(seconds):.2f}..{max(seconds):.2f})"

    columns = {
        "tokens": lambda row: f"{row['tokens'][0]:,}",
        "CPU s (min..max)": format_range,
        "tokens per CPU s": lambda row: f"{row['tokens'][0] / median(row['cpu_seconds']):,.0f}",
        "prepare speedup": lambda row: (
            format_ratio(row, results["prepare"], "cpu_seconds_per_token") if row["tokens"][0] else ""
        ),
        "wall s": lambda row: f"{median(row['seconds']):.2f}",
    }
    print_report("preparation", options, columns, results)


if __name__ == "__main__":
    main()
