"""cuDNN's attention is disabled only if it is the cause of a failure."""

import pytest
import torch
import torch.nn.functional as F

from llama_c4.log import log_once
from llama_c4.runtime.hardware.cudnn import disable_broken_cudnn_attention
from llama_c4.runtime.process_state import restore_process_state

CPU = torch.device("cpu")


def read_state() -> tuple[bool, str]:
    return torch.backends.cuda.cudnn_sdp_enabled(), torch.compiler.config.cache_key_tag


def fail_attention(monkeypatch: pytest.MonkeyPatch, error: Exception, *, is_sticky: bool = False) -> None:
    attend = F.scaled_dot_product_attention

    def attend_or_fail(*tensors: torch.Tensor, is_causal: bool) -> torch.Tensor:
        if is_sticky or torch.backends.cuda.cudnn_sdp_enabled():
            raise error
        return attend(*tensors, is_causal=is_causal)

    monkeypatch.setattr(F, "scaled_dot_product_attention", attend_or_fail)


def test_a_failing_cudnn_is_disabled_with_other_cache_keys_until_the_call_ends(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    fail_attention(monkeypatch, RuntimeError("cuDNN Frontend error: No valid execution plans built."))
    log_once.cache_clear()
    _, initial_tag = read_state()
    rng_state = torch.get_rng_state()
    with restore_process_state(), torch.inference_mode():
        disable_broken_cudnn_attention(CPU)
        is_enabled, tag = read_state()
    assert not is_enabled and tag != initial_tag
    assert "No valid execution plans" in caplog.text
    assert read_state() == (True, initial_tag)
    assert torch.equal(torch.get_rng_state(), rng_state)


@pytest.mark.parametrize(
    ("error", "is_sticky"),
    [
        (torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 MiB."), False),
        (RuntimeError("cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED"), False),
        (RuntimeError("CUDA error: uncorrectable ECC error encountered"), True),
    ],
)
def test_other_errors_are_not_blamed_on_cudnn(
    error: Exception, is_sticky: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    fail_attention(monkeypatch, error, is_sticky=is_sticky)
    initial_state = read_state()
    with restore_process_state():
        disable_broken_cudnn_attention(CPU)
        assert read_state() == initial_state
    assert not caplog.text
