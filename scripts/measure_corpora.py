"""Measure the memory, download and CPU time of `llama-c4 prepare` on generated corpora of real sizes. Needs Linux.

    python scripts/measure_corpora.py PART FOLDER [CHECKOUT ...]

PART is `hub`, `open_files` or `cpu_time`. FOLDER keeps the generated files, 4.5 GB in all, for the next call. Each
CHECKOUT is measured in turn; the default is this one. With `hub`, release 0.22.0 needs about 19 GiB.
"""

import argparse
import gzip
import json
import os
import resource
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import ClassVar, NamedTuple
from urllib.parse import parse_qs, unquote, urlsplit

import numpy as np
import pyarrow
import tokenizers
from pyarrow import csv, ipc, parquet

MB = 10**6
DOCUMENT_BYTES = 5700
TOY_TOKENS = 2**26  # what `prepare` stores for a toy run with default settings
COMMIT = "1" * 40
FORMATS = ("whole.txt", "separated.txt", "jsonl", "jsonl.gz", "json", "parquet", "arrow", "csv")
DCLM_FOLDER = "filtered/a/b/processed_data/global-shard_01_of_10/local-shard_0_of_10"
FINEWEB_CARD = "---\nconfigs:\n- config_name: sample-10BT\n  data_files: sample/10BT/*\n---\n"
# Without these settings, datasets also contacts its download counter and the dataset viewer.
HUB_PRELUDE = "import datasets; datasets.config.HF_UPDATE_DOWNLOAD_COUNTS = datasets.config.USE_PARQUET_EXPORT = False"


@cache
def build_text() -> str:
    """Build 10 MB of random words with Zipf's frequencies, in lines of about 60 words."""
    rng = np.random.default_rng(0)
    ranks = np.arange(2, 50_002)
    letters = list("eeettaaooiinnsshrdlcumwfgypb")
    words = ["".join(rng.choice(letters, size=int(np.log(rank)) + 1)) + " " for rank in ranks]
    words[2] = ".\n"
    weights = ranks**-1.33  # Parquet then compresses the text as much as that of C4
    indices = rng.choice(len(words), size=2_200_000, p=weights / weights.sum())
    return "".join(words[index] for index in indices).replace("\n.\n", "\n")


def build_table(num_rows: int, seed: int) -> pyarrow.Table:
    """Build distinct documents of log-normal lengths, with metadata like that of web corpora."""
    rng = np.random.default_rng(seed)
    text = build_text()
    lengths = rng.lognormal(np.log(DOCUMENT_BYTES) - 0.5, 1, num_rows).astype(int)
    starts = rng.integers(len(text) - lengths)
    ids = [rng.bytes(16).hex() for _ in range(num_rows)]
    columns = {
        "text": [text[start : start + length] for start, length in zip(starts, lengths, strict=True)],
        "id": [f"<urn:uuid:{name}>" for name in ids],
        "url": [f"https://example.org/{name}" for name in ids],
        "language": ["en"] * num_rows,
        "language_score": rng.random(num_rows),
    }
    return pyarrow.table(columns)


def write_hub_file(path: Path, group_rows: int, num_groups: int) -> Path:
    """Write a Parquet file with pyarrow's default pages and compression, unless it exists."""
    if not path.exists():
        with parquet.ParquetWriter(path.with_suffix(".partial"), build_table(1, 0).schema) as writer:
            for seed in range(num_groups):
                writer.write_table(build_table(group_rows, seed))
        path.with_suffix(".partial").rename(path)
    return path


def write_corpus(folder: Path, suffix: str, text_mb: int, num_files: int) -> list[Path]:
    """Write distinct files that each hold about `text_mb` of text, unless they exist."""
    folder = folder / f"{num_files}x{text_mb}mb-{suffix}"
    paths = [folder / f"train-{index}.{suffix}" for index in range(num_files)]
    if not folder.exists():
        partial = folder.with_name("partial")
        partial.mkdir()
        for seed, path in enumerate(paths):
            write_table(build_table(text_mb * MB // DOCUMENT_BYTES, seed), partial / path.name, suffix)
        partial.rename(folder)
    return paths


def write_table(table: pyarrow.Table, path: Path, suffix: str) -> None:
    if suffix == "parquet":
        parquet.write_table(table, path)
    elif suffix == "csv":
        csv.write_csv(table, path)
    elif suffix == "arrow":
        with ipc.new_stream(str(path), table.schema) as writer:
            writer.write_table(table, max_chunksize=1000)  # as `save_to_disk` does
    elif suffix == "json":
        path.write_text(json.dumps(table.to_pylist()))
    elif suffix.endswith("txt"):
        path.write_text("\n\n".join(table["text"].to_pylist()))
    else:
        lines = "\n".join(map(json.dumps, table.to_pylist())).encode()
        path.write_bytes(gzip.compress(lines, compresslevel=1) if suffix == "jsonl.gz" else lines)


class Hub(BaseHTTPRequestHandler):
    """Serve `files` through the Hub's read API, under any dataset name."""

    files: ClassVar[dict[str, Path]] = {}
    sent_bytes: ClassVar[list[int]] = []

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        parts = unquote(url.path).strip("/").split("/")
        name = "/".join(parts[6 if parts[0] == "api" else 5 :])
        entries = set(self.files)
        for file in self.files:
            entries.update(map(str, Path(file).parents[:-1]))

        if name and name not in entries:
            self.send_head(404, 0, {"X-Error-Code": "EntryNotFound"})
        elif parts[0] != "api":
            self.send_file(self.files[name])
        elif parts[4:5] == ["paths-info"]:
            form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
            self.send_json([self.describe(entry) for entry in form["paths"] if entry in entries])
        elif parts[4:5] == ["tree"]:
            depth = None if "recursive=true" in url.query.lower() else 1
            children = [entry for entry in sorted(entries) if Path(name) in Path(entry).parents[:depth]]
            self.send_json([self.describe(entry) for entry in children])
        else:
            self.send_json({"id": "/".join(parts[2:4]), "sha": COMMIT})

    do_HEAD = do_POST = do_GET

    def describe(self, name: str) -> dict[str, object]:
        if name not in self.files:
            return {"type": "directory", "path": name, "oid": COMMIT}
        return {"type": "file", "path": name, "oid": COMMIT, "size": self.files[name].stat().st_size}

    def send_file(self, path: Path) -> None:
        first, last = self.headers.get("Range", "bytes=0-").removeprefix("bytes=").split("-")
        span = range(path.stat().st_size)[int(first) : int(last) + 1 if last else None]
        self.send_head(206 if "Range" in self.headers else 200, len(span), {"ETag": COMMIT})
        if self.command != "HEAD":
            self.sent_bytes.append(len(span))
            with path.open("rb") as file:
                self.connection.sendfile(file, span.start, len(span))

    def send_json(self, value: object) -> None:
        body = json.dumps(value).encode()
        self.send_head(200, len(body), {})
        self.wfile.write(body)

    def send_head(self, status: int, length: int, headers: dict[str, str]) -> None:
        self.send_response_only(status)
        for name, value in {"Content-Length": str(length), "X-Repo-Commit": COMMIT, **headers}.items():
            self.send_header(name, value)
        self.end_headers()


class Usage(NamedTuple):
    peak_bytes: int
    cpu_seconds: float


def read_memory(pid: int) -> int:
    """Add up the peak resident memory of a process and its living descendants, in bytes."""
    total = 0
    with suppress(FileNotFoundError, ProcessLookupError):  # a process or thread has just ended
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("VmHWM:"):
                total = int(line.split()[1]) * 1024
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            total += sum(read_memory(int(child)) for child in children.read_text().split())
    return total


def run_prepare(checkout: Path, folder: Path, overrides: Sequence[str], endpoint: str | None = None) -> Usage:
    """Run a checkout's `prepare` with empty caches. It is offline unless `endpoint` names a Hub."""
    environment = {"PYTHONPATH": str(checkout), "HF_HOME": "hf", "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    program = "import sys; from llama_c4.__main__ import main; sys.exit(main())"
    if endpoint is not None:
        environment |= {"HF_ENDPOINT": endpoint, "HF_HUB_OFFLINE": "0"}
        program = f"{HUB_PRELUDE}; {program}"
    command = [sys.executable, "-c", program, "prepare", "model=tiny", *overrides]
    log_path = folder / "prepare.log"

    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    peak_bytes = 0
    with TemporaryDirectory(dir=folder) as scratch, log_path.open("w") as log:
        process = subprocess.Popen(command, cwd=scratch, env=environment, stdout=log, stderr=log)
        while process.poll() is None:
            peak_bytes = max(peak_bytes, read_memory(process.pid))
            time.sleep(0.05)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if process.returncode:
        raise SystemExit(log_path.read_text())
    return Usage(peak_bytes, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


def measure_hub(folder: Path, checkouts: Sequence[Path]) -> None:
    """Prepare two budgets from the layouts of DCLM and FineWeb-Edu. Both budgets fill the shuffle buffer."""
    dclm = write_hub_file(folder / "dclm.parquet", group_rows=72_900, num_groups=1)
    fineweb = write_hub_file(folder / "fineweb_edu.parquet", group_rows=1000, num_groups=548)
    card = folder / "README.md"
    card.write_text(FINEWEB_CARD)
    repositories = {
        "dclm": {f"{DCLM_FOLDER}/{index:03}.parquet": dclm for index in range(279)},
        "fineweb_edu": {f"sample/10BT/{index:03}.parquet": fineweb for index in range(14)} | {card.name: card},
    }
    server = ThreadingHTTPServer(("127.0.0.1", 0), Hub)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    for name, files in repositories.items():
        Hub.files = files
        for tokens in (TOY_TOKENS // 10, TOY_TOKENS):
            overrides = [f"data={name}", f"data.train_tokens={tokens}", "data.max_duplicates=1"]  # equal files
            for checkout in checkouts:
                Hub.sent_bytes.clear()
                usage = run_prepare(checkout, folder, overrides, f"http://127.0.0.1:{server.server_port}")
                print(
                    f"{name}, {tokens:,} tokens, {checkout}: {usage.peak_bytes / 2**30:.2f} GiB of memory, "
                    f"{sum(Hub.sent_bytes) / 1e9:.2f} GB in {len(Hub.sent_bytes)} requests, "
                    f"{usage.cpu_seconds:.0f} CPU seconds"
                )


def build_local_overrides(folder: Path, corpus: Path, suffix: str) -> list[str]:
    """Select a corpus and a finished tokenizer, whose training would hide the costs of reading."""
    tokenizer_path = folder / "tokenizer.json"
    if not tokenizer_path.exists():
        tokenizer = tokenizers.ByteLevelBPETokenizer()
        tokenizer.train_from_iterator([build_text()], 4096, special_tokens=["<|endoftext|>"], show_progress=False)
        tokenizer.save(str(tokenizer_path))
    overrides = [f"data.tokenizer={tokenizer_path}", "data.prepare_processes=1", "data.cache_dir=cache"]
    if suffix == "csv":
        return [*overrides, "data=hub", f"data.dataset={corpus}"]
    if suffix == "separated.txt":
        overrides.append(r"data.separator='\n\n'")
    return [*overrides, "data=files", f"data.files={corpus}"]


def measure_open_files(folder: Path, checkouts: Sequence[Path], formats: Sequence[str]) -> None:
    """Compare 16 mixed files with one file that is read in order, without a shuffle buffer."""
    prefix = ["data.train_tokens=2097152", "data.validation_tokens=1000", "data.max_duplicates=1"]
    for suffix in formats:
        (validation,) = write_corpus(folder, suffix, 1, 1)
        for text_mb in (20, 200):
            (file,) = write_corpus(folder, suffix, text_mb, 1)
            for checkout in checkouts:
                peaks = {}
                for num_files, shuffle_documents in ((1, 0), (16, 2)):
                    with TemporaryDirectory(dir=folder) as corpus:
                        os.link(validation, f"{corpus}/validation.{suffix}")
                        for index in range(num_files):
                            os.link(file, f"{corpus}/train-{index}.{suffix}")
                        overrides = build_local_overrides(folder, Path(corpus), suffix)
                        overrides += [*prefix, f"data.shuffle_documents={shuffle_documents}"]
                        peaks[num_files] = run_prepare(checkout, folder, overrides).peak_bytes / MB
                further = (peaks[16] - peaks[1]) / 15
                print(f"{suffix}, {text_mb} MB, {checkout}: {peaks[1]:.0f} MB, and {further:.1f} MB per further file")


def measure_cpu_time(folder: Path, checkouts: Sequence[Path], formats: Sequence[str]) -> None:
    """Prepare a whole corpus of 20 files, and one of a single file, which is copied if it cannot be divided."""
    for suffix in formats:
        for text_mb, num_files in ((2, 20), (40, 1)):
            paths = write_corpus(folder, suffix, text_mb, num_files)
            overrides = build_local_overrides(folder, paths[0].parent, suffix)
            overrides.append(f"data.train_tokens={TOY_TOKENS}")  # more than the corpus has
            for checkout in checkouts:
                usage = run_prepare(checkout, folder, overrides)
                print(f"{suffix}, {num_files} × {text_mb} MB, {checkout}: {usage.cpu_seconds:.2f} CPU seconds")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=("hub", "open_files", "cpu_time"))
    parser.add_argument("folder", type=Path)
    parser.add_argument("checkouts", type=Path, nargs="*", default=[Path(__file__).parents[1]])
    parser.add_argument("--formats", nargs="+", choices=FORMATS, default=FORMATS, help="the local formats to measure")
    args = parser.parse_args()
    folder = args.folder.resolve()
    folder.mkdir(parents=True, exist_ok=True)
    checkouts = [checkout.resolve() for checkout in args.checkouts]
    if args.part == "hub":
        measure_hub(folder, checkouts)
    elif args.part == "open_files":
        measure_open_files(folder, checkouts, args.formats)
    else:
        measure_cpu_time(folder, checkouts, args.formats)


if __name__ == "__main__":
    main()
