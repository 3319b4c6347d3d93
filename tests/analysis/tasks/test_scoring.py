"""The attention kernels of task scoring and generation."""

from typing import Any

import pytest
import torch
import torch.nn.functional as F

from llama_c4.analysis.tasks.scoring import Scorer, Window
from llama_c4.model.generation import generate_tokens
from llama_c4.model.sampling import Sampling
from tests.tiny_llama import tiny_llama
from tests.tiny_training import tiny_runtime


@pytest.mark.parametrize("has_fast_path", [True, False])
@pytest.mark.parametrize("work", ["score", "generate in a task", "generate"])
def test_changing_shapes_do_not_use_cudnn_attention(
    work: str, has_fast_path: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """cuDNN would build a plan for each shape."""
    is_cudnn_enabled, attend = [], F.scaled_dot_product_attention

    def spy(*args: Any, **kwargs: Any) -> torch.Tensor:
        is_cudnn_enabled.append(torch.backends.cuda.cudnn_sdp_enabled())
        return attend(*args, **kwargs)

    monkeypatch.setattr(F, "scaled_dot_product_attention", spy)
    model, runtime, sampling = tiny_llama(attention="auto"), tiny_runtime(), Sampling(tokens=2)
    if not has_fast_path:
        model.fast_path = None
    scorer = Scorer(model=model, runtime=runtime, batch_size=1, batch_tokens=1)
    with torch.no_grad():
        if work == "score":
            scorer.score([Window((1, 2), [3])], lambda done, total: None)
        elif work == "generate in a task":
            next(scorer.generate([[1, 2]], sampling, torch.Generator(), lambda tokens: False))
        else:
            next(generate_tokens(model, [1, 2], sampling, eos_id=(), runtime=runtime))
    assert set(is_cudnn_enabled) == {False}
    assert torch.backends.cuda.cudnn_sdp_enabled()
