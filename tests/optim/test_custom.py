"""Optimizers by `class_path`: refusals before any work, and what such a class may keep."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from llama_c4.config.compose import compose_config
from llama_c4.config.errors import ConfigError
from llama_c4.optim.build import build_optimizer, checked_custom
from llama_c4.optim.named_state import load_optimizer_state, optimizer_state
from tests.optim.cases import optim_of, step, trained
from tests.tiny_llama import tiny_llama
from tests.tiny_training import bitwise_equal, weights


class Counting(torch.optim.Optimizer):
    """Keeps how far it is in its groups, as D-adaptation and schedule-free optimizers do."""

    def __init__(self, params: Any, lr: float, *, words: dict[str, int], rate: float) -> None:
        super().__init__(params, {"lr": lr, "rate": rate, "updates": 0})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            group["updates"] += 1
            for p in group["params"]:
                p.sub_(p.grad, alpha=group["lr"] / group["updates"] ** group["rate"])


class Broken(torch.optim.SGD):
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        raise KeyError("momentum")


def custom(class_path: str, *overrides: str) -> Any:
    return compose_config(["optim=custom", "optim.lr=0.01", f"optim.class_path={class_path}", *overrides]).optim


COUNTING = f"{__name__}.Counting"
NADAM = "torch.optim.NAdam"


@pytest.mark.parametrize(
    ("class_path", "overrides", "message"),
    [
        ("nowhere.Lion", [], "optim.class_path=nowhere.Lion: nowhere cannot be imported (ModuleNotFoundError"),
        ("torch.optim.Nadam", [], "torch.optim has no subclass of torch.optim.Optimizer of that name; it has "),
        ("math.sqrt", [], "math has no subclass of torch.optim.Optimizer of that name; it has none"),
        (NADAM, ["optim.init_args.beta=0.9"], "NAdam has no argument beta; did you mean optim.init_args.betas?"),
        (NADAM, ["optim.init_args.betas=0.9"], "optim.init_args.betas=0.9 is not tuple[float, float]; set"),
        (NADAM, ["optim.init_args.betas=[0.9,2]"], "cannot make an update: ValueError: Invalid beta parameter"),
        (NADAM, ["optim.init_args.weight_decay=0.1"], "optim.weight_decay sets it; leave it out"),
        (COUNTING, ["optim.init_args.words={}"], "optim.init_args.rate has no value, and Counting needs one"),
        ("torch.optim.Rprop", ["optim.weight_decay=0.1"], "torch.optim.Rprop has none; set optim.weight_decay=0"),
        ("torch.optim.LBFGS", [], "torch.optim.LBFGS cannot make an update: "),
        ("torch.optim.SparseAdam", [], "does not support dense gradients"),
        (f"{__name__}.Broken", [], "KeyError: 'momentum' (test_custom.py, line "),
    ],
)
def test_a_class_or_argument_that_cannot_be_used_is_refused(
    class_path: str, overrides: list[str], message: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        checked_custom(custom(class_path, *overrides))
    assert message in str(caught.value) and "\n" not in str(caught.value)


def test_a_module_may_lie_in_the_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "own_descent.py").write_text("import torch\n\nclass Own(torch.optim.SGD):\n    pass\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [place for place in sys.path if place])
    assert type(build_optimizer(custom("own_descent.Own"), tiny_llama(), kernel="auto")).__name__ == "Own"


@pytest.mark.parametrize("kernel", ["auto", "plain", "foreach"])
def test_adamw_by_its_class_is_adamw(kernel: str) -> None:
    words = ["optim.weight_decay=0.1", "optim.init_args.betas=[0.9,0.98]"]
    own = trained(custom("torch.optim.AdamW", *words), range(4), kernel=kernel)
    built_in = trained(optim_of("adamw", "optim.beta1=0.9", "optim.beta2=0.98"), range(4), kernel=kernel)
    for key, p in own.named_parameters():
        torch.testing.assert_close(p, built_in.get_parameter(key), rtol=1e-12, atol=1e-14)


def test_what_a_class_counts_in_its_groups_is_saved() -> None:
    optim = custom(COUNTING, "optim.init_args={words:{a:1},rate:0.5}")
    whole, model = trained(optim, range(6)), tiny_llama()
    first, second = (build_optimizer(optim, model, kernel="auto") for _ in range(2))
    for update in range(3):
        step(first, model, update)
    load_optimizer_state(second, model, optimizer_state(first, model))
    for update in range(3, 6):
        step(second, model, update)
    assert bitwise_equal(weights(model), weights(whole))
