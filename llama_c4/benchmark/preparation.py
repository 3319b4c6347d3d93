"""Tokenization against `datasets.map`: the same files, tokenizer and number of processes, in one run, by turns.

Every measurement is a process of its own. Counted is the CPU time of its whole tree of processes, without its imports
and the loading of the tokenizer; CPU seconds hardly depend on what else the machine does, wall seconds do.

* `prepare`: json.gz files to the finished token cache: decompression, start of the processes, tokenization, shuffle,
  EOS, shards on disk with their hashes.
* `datasets.map`: rows that already lie in Arrow, through `PreTrainedTokenizerFast` in batches, to Arrow. Neither
  decompression nor the way to uint16 is counted for it; `datasets load` is what decompression to Arrow costs there.

    python -m llama_c4.benchmark.preparation --files DIR --tokenizer DIR/tokenizer.json --processes 2
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import median

from llama_c4.config.compose import compose_config
from llama_c4.data.preparation.prepare import prepare
from llama_c4.data.tokenization.tokenizer import read_tokenizer
from llama_c4.tuning.cli import parser_of, report, times
from llama_c4.tuning.interleave import Result, Turns, cpu_seconds, take_fresh_turns

Work = Callable[[], int]
"""Returns the number of tokens."""


def _prepare(options: argparse.Namespace, rows: Path, own: Path) -> Work:
    files = [f"data.files={options.files}", f"data.tokenizer={options.tokenizer}"]
    form = [f"data.eos_token={options.eos_token}", f"data.prepare_processes={options.processes}"]
    config = compose_config(["data=c4_files", *files, *form, f"data.cache_dir={own}"])
    size = read_tokenizer(Path(options.tokenizer), eos_token=options.eos_token).vocab_size

    def work() -> int:
        cache = prepare(config.data, vocab_size=size, context_length=1, train_tokens_needed=None, progress=False)
        return cache.train.num_tokens + cache.validation.num_tokens

    return work


def _datasets_load(options: argparse.Namespace, rows: Path, own: Path) -> Work:
    import datasets

    datasets.disable_progress_bars()

    def work() -> int:
        files = [str(path) for path in sorted(Path(options.files).glob("c4-*.json.gz"))]
        places = {"split": "train", "cache_dir": str(own), "num_proc": options.processes}
        datasets.load_dataset("json", data_files=files, **places).save_to_disk(str(rows))
        return 0

    return work


def _datasets_map(options: argparse.Namespace, rows: Path, own: Path) -> Work:
    import datasets
    from transformers import PreTrainedTokenizerFast

    datasets.disable_progress_bars()
    tokenizer = PreTrainedTokenizerFast(tokenizer_file=options.tokenizer)
    loaded = datasets.load_from_disk(str(rows))
    eos = read_tokenizer(Path(options.tokenizer), eos_token=options.eos_token).eos_id

    def tokenize(batch: dict[str, list[str]]) -> dict[str, list[list[int]]]:
        encoded = tokenizer(
            batch["text"], add_special_tokens=False, return_attention_mask=False, return_token_type_ids=False
        )
        return {"input_ids": [[*ids, eos] for ids in encoded["input_ids"]]}

    def work() -> int:
        done = loaded.map(
            tokenize,
            batched=True,
            num_proc=options.processes,
            remove_columns=loaded.column_names,
            cache_file_name=str(own / "tokens.arrow"),
        )
        return sum(len(chunk.values) for chunk in done.data.column("input_ids").chunks)

    return work


CANDIDATES: dict[str, Callable[[argparse.Namespace, Path, Path], Work]] = {
    "prepare": _prepare,
    "datasets load": _datasets_load,
    "datasets.map": _datasets_map,
}
"""Name → makes ready; from the options, the folder in which one leaves its rows to the next, and an empty one."""


def _measure(name: str, options: argparse.Namespace, rows: Path, turns: Turns) -> Result:
    os.environ.update({"HF_HUB_OFFLINE": "1", "TOKENIZERS_PARALLELISM": "false"})
    with tempfile.TemporaryDirectory(dir=rows.parent) as own:
        work = CANDIDATES[name](options, rows, Path(own))
        start, computed = time.perf_counter(), cpu_seconds()
        tokens = work()
        seconds, computed = time.perf_counter() - start, cpu_seconds() - computed
    per_token = computed / tokens if tokens else 0.0
    return {"tokens": tokens, "cpu_seconds": computed, "seconds": seconds, "cpu_seconds_per_token": per_token}


def main(words: Sequence[str] | None = None) -> None:
    """Measure and print a table and one line of JSON."""
    parser = parser_of(__doc__, processes=2, rounds=5)
    parser.add_argument("--files", required=True, help="folder of c4-train.* and c4-validation.* json.gz files")
    parser.add_argument("--tokenizer", required=True, help="tokenizer.json")
    parser.add_argument("--eos-token", default="</s>")
    options = parser.parse_args(words)
    with tempfile.TemporaryDirectory() as folder:
        rows = Path(folder) / "rows"
        results = take_fresh_turns(
            {name: partial(_measure, name, options, rows) for name in CANDIDATES}, rounds=options.rounds
        )

    def spread(row: Result) -> str:
        return f"{median(row['cpu_seconds']):.2f} ({min(row['cpu_seconds']):.2f}..{max(row['cpu_seconds']):.2f})"

    columns = {
        "tokens": lambda row: f"{row['tokens'][0]:,}",
        "CPU s (min..max)": spread,
        "tokens per CPU s": lambda row: f"{row['tokens'][0] / median(row['cpu_seconds']):,.0f}",
        "prepare is": lambda row: times(row, results["prepare"], "cpu_seconds_per_token") if row["tokens"][0] else "",
        "wall s": lambda row: f"{median(row['seconds']):.2f}",
    }
    report("preparation", options, columns, results)


if __name__ == "__main__":
    main()
