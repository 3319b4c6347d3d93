"""Make CUDA's initialization fail, as it does with an unsuitable driver."""

import pytest
import torch

TOO_OLD = "The NVIDIA driver on your system is too old (found version 12040). Please update your GPU driver by …"


def fail_cuda_init(monkeypatch: pytest.MonkeyPatch, reason: str) -> None:
    def init() -> None:
        raise RuntimeError(reason)

    monkeypatch.setattr(torch.cuda, "init", init)
