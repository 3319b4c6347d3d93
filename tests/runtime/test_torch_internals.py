"""`SkipIfMissing` handles missing names and nothing else, also in compiled code."""

import pytest
import torch
from torch import Tensor

from llama_c4.runtime.compilation import compile_for_shape
from llama_c4.runtime.torch_internals import SkipIfMissing
from tests.hidden_names import hide


def test_other_errors_are_raised() -> None:
    with pytest.raises(KeyError), SkipIfMissing():
        raise KeyError("_name")


@pytest.mark.slow
def test_compiled_code_skips_the_block_without_a_graph_break() -> None:
    def function(x: Tensor) -> Tensor:
        with SkipIfMissing():
            return x + torch._C._removed_function()  # type: ignore[attr-defined]
        with SkipIfMissing():
            return x + 2 + torch._C._are_functorch_transforms_active()
        return x

    assert torch.compile(function, backend="eager", fullgraph=True)(torch.zeros(())) == 2


@pytest.mark.slow
def test_compilation_needs_no_private_module(monkeypatch: pytest.MonkeyPatch) -> None:
    """An error of the compiled function also stays what it is."""
    real_compile = torch.compile
    monkeypatch.setattr(torch, "compile", lambda function, **_: real_compile(function, backend="eager"))
    monkeypatch.setattr(torch, "__version__", "99.0.0")
    look_up = compile_for_shape(lambda ids: torch.arange(3)[ids], shape=(1,), mode="default")
    with hide(torch._dynamo, "config", "exc"):
        assert look_up(torch.tensor([2])) == 2
        with pytest.raises(IndexError):
            look_up(torch.tensor([3]))
