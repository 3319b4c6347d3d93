"""Memory traffic counts of the kernels that torch.compile generates."""

from __future__ import annotations

from collections.abc import Callable

import pytest

PROGRAM = """
import torch
from llama_c4.benchmark.traffic import Speeds, Traffic, _record_generated_kernels
from torch._inductor import config
config.benchmark_kernel = True
table, row = torch.ones(1024, 1024, device="cuda"), torch.ones(64, device="cuda")
chosen = torch.arange(64, device="cuda")
works = (
    lambda: table * 2 + 1,                       # reads and writes 4 MiB
    lambda: table.gather(1, chosen[None]) + row, # touches 64 numbers of it
    lambda: table[:, :64] + row,                 # and here 64 of each row
)
for work in works:
    compiled = torch.compile(work)
    compiled()
    traffic = Traffic(Speeds(1, 1, 1, 1))
    with _record_generated_kernels(traffic.record), traffic:
        compiled()
    print(round(sum(calls.bytes_moved for calls in traffic.calls.values())))
"""


@pytest.mark.null_device
@pytest.mark.slow
def test_generated_kernel_counts_only_the_bytes_that_it_accesses(device: Callable[..., str]) -> None:
    number, index = 4, 8
    assert [int(line) for line in device("-c", PROGRAM).split()] == [
        2 * 1024 * 1024 * number,
        64 * (3 * number + index),
        2 * 1024 * 64 * number + 64 * number,
    ]


@pytest.mark.slow
def test_a_20m_update_stays_within_its_traffic_and_memory(device: Callable[..., str]) -> None:
    script = (
        "import torch; from llama_c4.benchmark.traffic import main; main(['model=20m', 'data=markov', 'runtime=gpu']);"
        "print(torch.cuda.max_memory_allocated())"
    )
    *_, totals, _, peak_bytes = device("-c", script).splitlines()
    assert totals.endswith("all") and 100 < float(totals.split()[0]) <= 135  # GB
    assert 8 * 2**30 < int(peak_bytes) <= 12 * 2**30
