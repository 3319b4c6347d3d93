"""User code that was written for plain DDP: initialization that no seed controls, and collectives of its own."""

import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn

from llama_c4.commands.main import main
from llama_c4.runtime.distributed.watchdog import Watchdog
from tests.command_line import quiet_environment
from tests.tiers import release_after_first_case
from tests.warm_start import WarmStart

RUN = [
    *("data=markov", "data.train_tokens=4096", "data.validation_tokens=256", "runtime=cpu", "logging.progress=off"),
    *("model.vocab_size=32", "model.context_length=8", "lr_schedule.warmup_steps=1", "evaluation.samples=0"),
    *("training.total_tokens=64", "training.epoch_tokens=64", "training.batch_tokens=32"),
    *("training.micro_batch_size=2", "evaluation.subset_blocks=4", "run.name=run"),
]


class Unseeded(nn.Module):
    """Draws a weight and two buffers from the system's entropy, and can check that all ranks have the same."""

    def __init__(self, vocab_size: int, communicates: bool = False) -> None:
        super().__init__()
        weight, saved, unsaved = torch.from_numpy(np.random.default_rng().normal(size=(3, vocab_size, vocab_size)))
        self.weight, self.communicates = nn.Parameter(weight.clone()), communicates
        self.register_buffer("saved", saved.clone())
        self.register_buffer("unsaved", unsaved.clone(), persistent=False)
        self.register_buffer("expanded", torch.ones(1).expand(vocab_size), persistent=False)  # not writable

    def forward(self, tokens: Tensor) -> Tensor:
        if self.communicates and self.training and dist.is_initialized():
            dist.all_reduce(torch.zeros(1))
        return (self.weight + self.saved + self.unsaved)[tokens] * self.expanded


class CompareReplicas:
    def on_update_start(self, run: Any) -> None:
        for tensor in (run.model.weight, run.model.saved, run.model.unsaved):
            replicas = [torch.empty_like(tensor) for _ in range(2)]
            dist.all_gather(replicas, tensor.detach())
            assert torch.equal(*replicas)


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("communicates", [False, True])
def test_ranks_start_from_the_model_of_rank_zero_and_warn_of_its_collectives(
    communicates: bool, warm: WarmStart, tmp_path: Path
) -> None:
    overrides = [*RUN, f"data.cache_dir={tmp_path / 'cache'}", f"run.output_dir={tmp_path}"]
    assert main(["prepare", *overrides]) == 0
    overrides += [f"model._target_={__name__}.Unseeded", f"model.communicates={communicates}"]
    overrides += [f"callbacks.test={{_target_:{__name__}.CompareReplicas,affects_training:true}}"]
    ranks = warm.start_ranks(["train.py", *overrides], 2, environment=quiet_environment())
    assert [rank.wait() for rank in ranks] == [0, 0], [rank.output() for rank in ranks]
    assert ("it calls torch.distributed" in (tmp_path / "run" / "run.log").read_text()) == communicates


@pytest.mark.slow
def test_model_that_communicates_is_rejected_if_a_rank_would_skip_it(warm: WarmStart, tmp_path: Path) -> None:
    overrides = [*RUN, f"data.cache_dir={tmp_path / 'cache'}", f"run.output_dir={tmp_path}"]
    overrides += ["training.total_tokens=48", "training.epoch_tokens=48"]
    assert main(["prepare", *overrides]) == 0
    overrides += [f"model._target_={__name__}.Unseeded", "model.communicates=true"]
    ranks = warm.start_ranks(["train.py", *overrides], 2, environment=quiet_environment())
    assert [rank.wait() for rank in ranks] == [2, 2], [rank.output() for rank in ranks]
    assert "update of 16 tokens" in ranks[0].output()[1] and "multiples of 32 tokens" in ranks[0].output()[1]
    assert not (tmp_path / "run").exists()


def test_location_of_a_stalled_rank_is_the_caller_of_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    def build_frame(module: str, function: str, caller: Any) -> Any:
        code = SimpleNamespace(co_name=function, co_filename=f"/{module}.py")
        return SimpleNamespace(f_globals={"__name__": module}, f_code=code, f_lineno=7, f_back=caller)

    frame = build_frame("torch_callbacks", "on_update_end", None)
    frame = build_frame("torch.distributed.c10d_logger", "wrapper", frame)
    frame = build_frame("torch.distributed.distributed_c10d", "all_reduce", frame)
    dog: Any = SimpleNamespace(_watched_thread=threading.get_ident())
    monkeypatch.setattr(
        "llama_c4.runtime.distributed.watchdog.sys",
        SimpleNamespace(_current_frames=lambda: {dog._watched_thread: frame}),
    )
    assert Watchdog._locate(dog) == "on_update_end (torch_callbacks.py:7)"
