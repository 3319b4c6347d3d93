"""Preparation memory does not grow with the corpus, and stays bounded for a huge document."""

import json
import subprocess
import sys
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from llama_c4.config.schema import C4FilesConfig
from tests.checkout import ROOT
from tests.data.preparation.setups import SCRIPT
from tests.data.small_corpus import text, write_corpus, write_rows
from tests.linux import needs_linux

PEAK = (
    SCRIPT
    + """
import re, resource
# getrusage(RUSAGE_SELF) inherits the parent's peak, so read VmHWM instead.
own = int(re.search(r"VmHWM:\\s+(\\d+)", open("/proc/self/status").read())[1])
print(own / 1024, resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss / 1024)
"""
)


def peak_megabytes(data: C4FilesConfig) -> tuple[float, float]:
    """Measure the peak resident memory of the main process and of the larger of its two workers."""
    command = [sys.executable, "-c", PEAK, json.dumps({**asdict(data), "prepare_processes": 2})]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    parent, children = map(float, result.stdout.splitlines()[-1].split())
    return parent, children


def corpus(folder: Path, files: int) -> C4FilesConfig:
    """Write `files` files, each with 3 MB of distinct documents."""
    data = write_corpus(folder)
    base = [text(seed, words=400) for seed in range(100)]
    for number in range(files):
        rows = [f"{base[seed % 100]} {number} {seed}" for seed in range(1500)]
        write_rows(folder / "en" / f"c4-train.{number:05d}-of-01024.json.gz", rows)
    return replace(data, shard_tokens=1_000_000, shuffle_documents=1000)


@pytest.mark.release
@needs_linux
def test_four_times_the_corpus_takes_the_same_memory(tmp_path: Path) -> None:
    small, large = peak_megabytes(corpus(tmp_path / "1", 2)), peak_megabytes(corpus(tmp_path / "4", 8))
    assert large[0] < 1.1 * small[0]
    assert large[1] < 1.1 * small[1]


@pytest.mark.release
@pytest.mark.slow
@needs_linux
def test_a_document_of_forty_megabytes_takes_a_bounded_multiple_of_its_size(tmp_path: Path) -> None:
    data = write_corpus(tmp_path)
    usual = peak_megabytes(data)
    huge = (text(1, words=400) + " ") * 20_000
    write_rows(tmp_path / "en" / "c4-train.00002-of-01024.json.gz", ["before", huge[:40_000_000], "behind"])
    parent, children = peak_megabytes(replace(data, cache_dir=f"{tmp_path}/huge", shard_tokens=10_000_000))
    assert parent - usual[0] < 12 * 40
    assert children - usual[1] < 12 * 40
