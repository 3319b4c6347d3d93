"""An update reads no tensor values, which would force a host synchronization on a GPU."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch._subclasses.fake_tensor import DataDependentOutputException, FakeTensorMode

from llama_c4.data.batch import Batch
from llama_c4.training_plan import Progress
from tests.tiny_llama import llama_engine, tiny_llama
from tests.tiny_packed import packed_config, packed_engine, packed_llama
from tests.tiny_training import T, adamw, tiny_plan

PLAN = tiny_plan(total_tokens=32, epoch_tokens=32)
FLOAT32: dict[str, Any] = {"dtype": torch.float32, "attention": "auto"}


def one_model(**runtime: Any) -> Any:
    return llama_engine(tiny_llama(**FLOAT32, loss="chunked"), adamw(grad_clip=0.5), kernel="fused", **runtime)


def workers(**runtime: Any) -> Any:
    return packed_engine(packed_llama(4, **FLOAT32), packed_config("complete"), kernel="fused", **runtime)


def train(build: Callable[..., Any], shape: tuple[int, ...], *, is_asynchronous: bool) -> None:
    """Run two updates on fake tensors, which have shapes but no values."""
    with FakeTensorMode():
        engine = build(is_asynchronous=is_asynchronous)
        for update in PLAN.remaining(Progress()):
            tokens = torch.zeros(shape, dtype=torch.int64)
            engine.accumulate(Batch(tokens, tokens, tokens.numel()), update)
            engine.apply(0.01, update)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Accessing the data pointer")  # fake tensors have no data
@pytest.mark.parametrize(("build", "shape"), [(one_model, (4, T)), (workers, (4, 1, T))])
def test_update_reads_no_values_when_checks_are_deferred(build: Callable[..., Any], shape: tuple[int, ...]) -> None:
    train(build, shape, is_asynchronous=True)
    with pytest.raises(DataDependentOutputException):
        train(build, shape, is_asynchronous=False)
