"""Memory traffic and instruction counts of the kernels that torch.compile generates."""

import io
import math
from contextlib import redirect_stdout

import pytest
import torch
from torch._inductor import config

from llama_c4.tools.benchmark.traffic import Speeds, Traffic, _record_generated_kernels, main
from tests.emulated_gpu.counting import skip_autotuning
from tests.emulated_gpu.instructions import count_instructions
from tests.emulated_gpu.machine import EmulatedGpus
from tests.emulated_gpu.operators import stop_computing

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.slow]


def count_bytes_of_three_kernels() -> list[int]:
    stop_computing()
    config.benchmark_kernel = True
    table, row = torch.ones(1024, 1024, device="cuda"), torch.ones(64, device="cuda")
    chosen, counts = torch.arange(64, device="cuda"), []
    works = (
        lambda: table * 2 + 1,  # reads and writes 4 MiB
        lambda: table.gather(1, chosen[None]) + row,  # touches 64 numbers of it
        lambda: table[:, :64] + row,  # and here 64 of each row
    )
    for work in works:
        compiled = torch.compile(work)
        compiled()
        traffic = Traffic(Speeds(1, 1, 1, 1))
        with _record_generated_kernels(traffic.record), traffic:
            compiled()
        counts.append(round(sum(calls.bytes_moved for calls in traffic.calls.values())))
    return counts


def test_generated_kernel_counts_only_the_bytes_that_it_accesses(emulated: EmulatedGpus) -> None:
    number, index = 4, 8
    assert emulated.call(count_bytes_of_three_kernels) == [
        2 * 1024 * 1024 * number,
        64 * (3 * number + index),
        2 * 1024 * 64 * number + 64 * number,
    ]


def measure_a_20m_update() -> tuple[str, int, list[float]]:
    """Return the traffic table, the peak memory, and the softmax's instructions per logit in each configuration."""
    from triton import knobs

    vocab_size, instructions_per_logit = 32_000, []

    def count_softmax(*, src, metadata, metadata_group, **_) -> None:
        if "_log_" in src.name:  # Inductor names a kernel after its operators, and only the loss takes a logarithm
            blocks = {src.fn.arg_names[index]: value for (index,), value in src.constants.items()}
            (ptx,) = (path for name, path in metadata_group.items() if name.endswith(".ptx"))
            per_thread = count_instructions(ptx, iterations=math.ceil(vocab_size / blocks["R0_BLOCK"]))
            instructions_per_logit.append(per_thread * 32 * metadata["num_warps"] / (blocks["XBLOCK"] * vocab_size))

    stop_computing()
    knobs.compilation.listener = count_softmax
    with redirect_stdout(io.StringIO()) as output:
        main(["model=20m", "data=markov", "runtime=gpu"])
    return output.getvalue(), torch.cuda.max_memory_allocated(), instructions_per_logit


@pytest.mark.release
def test_a_20m_update_stays_within_its_traffic_memory_and_instructions(emulated: EmulatedGpus) -> None:
    output, peak_bytes, instructions_per_logit = emulated.call(measure_a_20m_update)
    *_, totals, _ = output.splitlines()
    assert totals.endswith("all") and 100 < float(totals.split()[0]) <= 135  # GB
    assert 8 * 2**30 < peak_bytes <= 12 * 2**30
    print("instructions per logit:", instructions_per_logit)
    # An H200 can issue 32 instructions in the time that it reads and writes a bfloat16 logit.
    assert 10 < min(instructions_per_logit) <= 32 and max(instructions_per_logit) <= 42


def format_20m_traffic(overrides: list[str]) -> str:
    stop_computing()
    skip_autotuning()
    with redirect_stdout(io.StringIO()) as output:
        main(["model=20m", "data=markov", "runtime=gpu", *overrides])
    return output.getvalue()


@pytest.mark.release
def test_z_loss_adds_at_most_15_percent_to_a_20m_update(emulated: EmulatedGpus) -> None:
    gigabytes, milliseconds = {}, {}
    for name, overrides in {"built-in": [], "z-loss": ["+aux_losses.z._target_=examples.z_loss.ZLoss"]}.items():
        table = emulated.call(format_20m_traffic, overrides)
        print(table)
        totals = table.splitlines()[-2].split()
        gigabytes[name], milliseconds[name] = float(totals[0]), float(totals[2])
    assert gigabytes["built-in"] < gigabytes["z-loss"] <= 1.15 * gigabytes["built-in"]
    assert milliseconds["z-loss"] <= 1.15 * milliseconds["built-in"]
