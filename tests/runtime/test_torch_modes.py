"""`full_precision` with each of torch's ways to allow TF32, `default_torch_modes` and `preserve_buffers`."""

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from typing import Any

import pytest
import torch
from torch import nn

from llama_c4.runtime.hardware.matmul import allows_tf32
from llama_c4.runtime.torch_modes import default_torch_modes, full_precision, preserve_buffers
from tests.hidden_names import hide

CPU = torch.device("cpu")
backends: Any = torch.backends
ALLOW_TF32: dict[str, Callable[[], None]] = {
    "nothing": lambda: None,
    "matmul precision high": lambda: torch.set_float32_matmul_precision("high"),
    "matmul precision medium": lambda: torch.set_float32_matmul_precision("medium"),
    "allow_tf32": lambda: setattr(backends.cuda.matmul, "allow_tf32", True),
    "fp32_precision of CUDA": lambda: setattr(backends.cuda.matmul, "fp32_precision", "tf32"),
    "fp32_precision of oneDNN": lambda: setattr(backends.mkldnn.matmul, "fp32_precision", "bf16"),
    "fp32_precision of all backends": lambda: setattr(backends, "fp32_precision", "tf32"),
}


def reset_precision() -> None:
    torch.set_float32_matmul_precision("highest")
    backends.fp32_precision = backends.cuda.matmul.fp32_precision = backends.mkldnn.matmul.fp32_precision = "none"


@pytest.fixture(autouse=True)
def _default_precision() -> Iterator[None]:
    reset_precision()
    yield
    reset_precision()


def read_precision() -> list[object]:
    values = [backends.cuda.matmul.fp32_precision, backends.mkldnn.matmul.fp32_precision]
    for read in (torch.get_float32_matmul_precision, lambda: backends.cuda.matmul.allow_tf32):
        try:
            values.append(read())
        except RuntimeError:  # the two interfaces disagree
            values.append("error")
    return values


@pytest.mark.parametrize("interface", ALLOW_TF32)
def test_full_precision_disables_tf32_and_restores_it(interface: str) -> None:
    ALLOW_TF32[interface]()
    before = read_precision()
    with pytest.raises(KeyError), full_precision(CPU):
        assert read_precision() == ["ieee", "ieee", "highest", False]
        raise KeyError
    assert read_precision() == before


@pytest.mark.parametrize("interface", ALLOW_TF32)
def test_tf32_is_detected_on_gpus_that_have_it(interface: str, monkeypatch: pytest.MonkeyPatch) -> None:
    turing, ampere = torch.device("cuda:0"), torch.device("cuda:1")
    monkeypatch.setattr(torch.cuda, "get_device_capability", {turing: (7, 5), ampere: (8, 0)}.get)
    ALLOW_TF32[interface]()
    assert allows_tf32(ampere) == (interface not in ("nothing", "fp32_precision of oneDNN"))
    assert not allows_tf32(turing) and not allows_tf32(CPU)


def test_backends_still_follow_the_global_precision_after_full_precision() -> None:
    backends.fp32_precision = "tf32"
    with full_precision(CPU):
        pass
    backends.fp32_precision = "ieee"
    assert read_precision() == ["ieee", "ieee", "highest", False]


@pytest.mark.parametrize("callers_autocast", [None, True, False])
def test_autocast_sees_updated_weights_in_the_default_modes(callers_autocast: bool | None) -> None:
    layer = nn.Linear(1, 1, bias=False)

    def apply_weight(value: float) -> float:
        nn.init.constant_(layer.weight, value)
        with torch.autocast("cpu"):
            return layer(torch.ones(1)).item()

    caller = nullcontext() if callers_autocast is None else torch.autocast("cpu", enabled=callers_autocast)
    with caller, default_torch_modes():
        assert [apply_weight(1), apply_weight(2)] == [1, 2]
    assert [apply_weight(3), apply_weight(4)] == [3, 4]


def test_default_modes_create_tensors_on_the_cpu() -> None:
    with torch.device("meta"):
        with default_torch_modes():
            assert torch.zeros(1).is_cpu
        assert torch.zeros(1).is_meta


@pytest.mark.parametrize("hidden_name", [None, "_buffers", "_non_persistent_buffers_set"])
def test_only_persistent_buffers_are_restored(hidden_name: str | None) -> None:
    module: Any = nn.Module()
    for name in ("changed", "replaced", "cache"):
        module.register_buffer(name, torch.zeros(()), persistent=name != "cache")
    replaced = module.replaced
    with hide(nn.Module, hidden_name) if hidden_name else nullcontext(), preserve_buffers(module):
        module.changed += 1
        module.cache += 1
        module.replaced = torch.ones(())
    assert module.replaced is replaced and module.cache == 1
    assert module.state_dict() == {"changed": 0, "replaced": 0}
