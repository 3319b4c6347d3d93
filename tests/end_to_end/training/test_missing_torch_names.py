"""A run on a torch that lacks a private name trains on the plain path, with one warning."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import llama_c4
from llama_c4.commands.train import train_main
from llama_c4.log import log_once
from tests.end_to_end.runs import records
from tests.end_to_end.training.two_ranks import assert_success, start_on_two_ranks
from tests.hidden_names import hide
from tests.micro_run import micro_overrides
from tests.warm_start import WarmStart

pytestmark = pytest.mark.slow

HOOK_KINDS = ("forward", "forward_pre", "backward", "backward_pre")
PRIVATE_NAMES = [
    *((nn.modules.module, f"_global_{kind}_hooks") for kind in HOOK_KINDS),
    *((nn.Module, f"_{kind}_hooks") for kind in HOOK_KINDS),
    *((nn.Module, name) for name in ("_wrapped_call_impl", "_modules", "_parameters", "_non_persistent_buffers_set")),
    (torch._C, "_are_functorch_transforms_active"),
    (torch.autograd.forward_ad, "_current_level"),
]


def train_losses(cache: Path, runs: Path, *overrides: str) -> list[float]:
    budget = ["training.total_tokens=384", "training.epoch_tokens=384", "logging.log_every=1"]
    llama_c4.train(llama_c4.compose(*micro_overrides(cache, runs), *budget, *overrides))
    return [row["loss"] for row in records(runs / "micro") if "loss" in row]


@pytest.fixture(scope="module")
def expected_losses(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> list[float]:
    return train_losses(micro_cache, tmp_path_factory.mktemp("runs"))


@pytest.mark.parametrize(("owner", "name"), PRIVATE_NAMES, ids=[name for _, name in PRIVATE_NAMES])
def test_run_without_a_private_name_has_the_same_losses_and_one_warning(
    owner: Any,
    name: str,
    expected_losses: list[float],
    micro_cache: Path,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    log_once.cache_clear()
    with hide(owner, name):
        losses = train_losses(micro_cache, tmp_path)
    assert len(losses) > 3 and losses == pytest.approx(expected_losses, rel=1e-6)  # the modules round differently
    (warning,) = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert name in warning and torch.__version__ in warning


def test_plain_path_trains_alike_in_bfloat16(expected_losses: list[float], micro_cache: Path, tmp_path: Path) -> None:
    """Unlike the fast path, `nn.Linear` reads its weight from autocast's cache, which must not outlive an update."""
    with hide(nn.Module, "_wrapped_call_impl"):
        losses = train_losses(micro_cache, tmp_path, "runtime.precision=bfloat16")
    assert losses == pytest.approx(expected_losses, rel=2e-4)


def train_without_compilation_hooks(overrides: list[str]) -> int:
    with hide(torch._dynamo, "callback_handler"):
        return train_main([*overrides, "training.total_tokens=384", "training.epoch_tokens=384"])


def test_ranks_train_without_the_hooks_that_report_compilation(micro: list[str], warm: WarmStart) -> None:
    ranks = start_on_two_ranks(warm, train_without_compilation_hooks, micro)
    assert_success(ranks)
    assert ranks[0].output()[1].count("callback_handler") == 1
