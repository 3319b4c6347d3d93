"""The memory traffic counter, checked on operands of known size."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from llama_c4.tools.benchmark import traffic
from llama_c4.tools.benchmark.traffic import Speeds, Traffic

A, B = torch.ones(64, 32), torch.ones(64, 32)  # 8 KiB each
ROWS = torch.tensor([1, 2, 3, 4])
CASES: dict[str, tuple[Callable[[], object], float]] = {
    "two operands and a result": (lambda: A + B, 3 * A.nbytes),
    "a row that is expanded": (lambda: A + B[:1].expand(64, 32), 2 * A.nbytes + 32 * 4),
    "a part": (lambda: A[:, :8] * 2, 2 * 64 * 8 * 4),
    "a change in place": (lambda: A.add_(B), 3 * A.nbytes),
    "a copy into another": (lambda: A.copy_(B), 2 * A.nbytes),
    "a change of several": (lambda: torch._foreach_add_([A, B], 1.0), 4 * A.nbytes),
    "an out= result": (lambda: torch.add(A, B, out=A), 3 * A.nbytes),
    "rows of a table": (lambda: torch.nn.functional.embedding(ROWS, A), 2 * 4 * 32 * 4 + ROWS.nbytes),
    "another view": (lambda: A.t().reshape(32, 64)[1:], 0),
    "an allocation": (lambda: torch.empty_like(A), 0),
}


def count_calls(
    work: Callable[[], object], *, memory: float = 1, products: float = 1
) -> dict[str, traffic.KernelStats]:
    with Traffic(Speeds(memory, *[products] * 5)) as counter:
        work()
    return counter.calls


@pytest.mark.parametrize("name", CASES)
def test_traffic_counts_accessed_bytes(name: str) -> None:
    work, expected = CASES[name]
    assert sum(stats.bytes_moved for stats in count_calls(work).values()) == expected


def test_kernel_time_is_max_of_memory_and_compute_time() -> None:
    def work() -> Tensor:
        return A @ B.t()

    operations, moved = 2 * 64 * 64 * 32, 2 * A.nbytes + 64 * 64 * 4
    (slow_memory,) = count_calls(work, products=1e9).values()
    (slow_products,) = count_calls(work, memory=1e9).values()
    assert (slow_memory.flops, slow_memory.bytes_moved) == (operations, moved)
    assert (slow_memory.seconds, slow_products.seconds) == (moved, operations)


@pytest.mark.parametrize(("dtype", "speed"), [(torch.bfloat16, 8), (torch.float32, 2), (torch.float64, 1)])
def test_matmul_is_priced_by_its_dtype(dtype: torch.dtype, speed: float) -> None:
    x = torch.ones(3, 4, 4, dtype=dtype)
    with Traffic(Speeds(1e9, 8, 8, 8, float32_products=2, float64_products=1)) as counter:
        torch.baddbmm(x, x, x)
    assert counter.calls["aten::baddbmm"].seconds == 3 * 2 * 4**3 / speed


def test_causal_attention_has_half_the_flops() -> None:
    q = torch.ones(1, 2, 64, 16)

    def operations(*, is_causal: bool) -> float:
        attention = torch.nn.functional.scaled_dot_product_attention
        return sum(stats.flops for stats in count_calls(lambda: attention(q, q, q, is_causal=is_causal)).values())

    assert operations(is_causal=True) * 2 == operations(is_causal=False)


def test_table_ends_with_totals_and_throughput_bound() -> None:
    calls = {"small": traffic.KernelStats(1, 1e9, 0, 0.25), "large": traffic.KernelStats(2, 3e9, 1e12, 0.75)}
    *_, large, small, total, bound = traffic.format_traffic_table(calls, targets=1000).splitlines()
    assert large.endswith("large") and small.endswith("small")
    assert total.split() == ["4.00", "1.00", "1000.00", "3", "all"] and bound == "at most 1,000 tokens/s"


@pytest.mark.slow
@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
@pytest.mark.parametrize(
    ("override", "expected"), [("model=tiny", "no CUDA device"), ("model=none", "model=none")], ids=["no GPU", "typo"]
)
def test_failure_gives_one_line_error(override: str, expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as stop:
        traffic.main([override, "data=markov"])
    message = capsys.readouterr().err
    assert stop.value.code == 2 and expected in message and message.count("\n") == 1
