"""The choice of NCCL backend, for the versions of torch that the emulated GPU does not have."""

import pytest
import torch.distributed as dist

from llama_c4.runtime.distributed.nccl import select_nccl_backend


@pytest.mark.parametrize(
    ("backends", "uses_nccl2", "expected"),
    [
        pytest.param({"nccl"}, "", "nccl", id="torch 2.13"),
        pytest.param({"nccl", "nccl-legacy"}, "", "nccl-legacy", id="torch 2.14"),
        pytest.param({"nccl", "nccl-legacy"}, "1", "nccl", id="torch 2.14, nccl2 requested"),
    ],
)
def test_the_legacy_backend_is_preferred_unless_the_user_asks_for_nccl2(
    backends: set[str], uses_nccl2: str, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dist, "is_backend_available", backends.__contains__)
    monkeypatch.setenv("TORCH_DIST_USE_NCCL2", uses_nccl2)
    assert select_nccl_backend() == expected
