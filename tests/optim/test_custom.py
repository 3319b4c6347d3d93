"""Custom optimizers from `class_path`: early validation, and saving of their group state."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from llama_c4.config.compose import compose_config
from llama_c4.config.errors import ConfigError
from llama_c4.optim.build import build_optimizer, load_custom_optimizer
from llama_c4.optim.named_state import build_named_optimizer_state, load_optimizer_state
from tests.optim.cases import optim_config, step, trained
from tests.tiny_llama import tiny_llama
from tests.tiny_training import bitwise_equal, weights


class Counting(torch.optim.Optimizer):
    """Keeps its step count in the parameter groups, as D-Adaptation and schedule-free optimizers do."""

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
    ("class_path", "overrides", "fragments"),
    [
        ("nowhere.Lion", [], ["optim.class_path=nowhere.Lion", "ModuleNotFoundError"]),
        ("torch.optim.Nadam", [], ["optim.class_path=torch.optim.Nadam", "torch.optim.Optimizer", "Adam"]),
        ("math.sqrt", [], ["optim.class_path=math.sqrt", "torch.optim.Optimizer"]),
        (NADAM, ["optim.init_args.beta=0.9"], ["NAdam", "optim.init_args.betas"]),
        (NADAM, ["optim.init_args.betas=0.9"], ["optim.init_args.betas=0.9", "tuple[float, float]"]),
        (NADAM, ["optim.init_args.betas=[0.9,2]"], ["ValueError: Invalid beta parameter"]),
        (NADAM, ["optim.init_args.weight_decay=0.1"], ["optim.init_args.weight_decay", "optim.weight_decay"]),
        (COUNTING, ["optim.init_args.words={}"], ["optim.init_args.rate", "Counting"]),
        ("torch.optim.Rprop", ["optim.weight_decay=0.1"], ["torch.optim.Rprop", "Set optim.weight_decay=0"]),
        ("torch.optim.LBFGS", [], ["torch.optim.LBFGS", "test step"]),
        ("torch.optim.SparseAdam", [], ["does not support dense gradients"]),
        (f"{__name__}.Broken", [], ["KeyError: 'momentum' (test_custom.py, line "]),
    ],
)
def test_unusable_class_or_argument_is_rejected(class_path: str, overrides: list[str], fragments: list[str]) -> None:
    with pytest.raises(ConfigError) as caught:
        load_custom_optimizer(custom(class_path, *overrides))
    message = str(caught.value)
    assert all(fragment in message for fragment in fragments) and "\n" not in message, message


def test_module_is_found_in_the_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "own_descent.py").write_text("import torch\n\nclass Own(torch.optim.SGD):\n    pass\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if entry])
    assert type(build_optimizer(custom("own_descent.Own"), tiny_llama(), kernel="auto")).__name__ == "Own"


@pytest.mark.parametrize("kernel", ["auto", "plain", "foreach"])
def test_adamw_by_class_path_matches_built_in_adamw(kernel: str) -> None:
    overrides = ["optim.weight_decay=0.1", "optim.init_args.betas=[0.9,0.98]"]
    model = trained(custom("torch.optim.AdamW", *overrides), range(4), kernel=kernel)
    built_in = trained(optim_config("adamw", "optim.beta1=0.9", "optim.beta2=0.98"), range(4), kernel=kernel)
    for key, p in model.named_parameters():
        torch.testing.assert_close(p, built_in.get_parameter(key), rtol=1e-12, atol=1e-14)


def test_counters_in_parameter_groups_are_saved() -> None:
    optim = custom(COUNTING, "optim.init_args={words:{a:1},rate:0.5}")
    expected, model = trained(optim, range(6)), tiny_llama()
    first, second = (build_optimizer(optim, model, kernel="auto") for _ in range(2))
    for update in range(3):
        step(first, model, update)
    load_optimizer_state(second, model, build_named_optimizer_state(first, model))
    for update in range(3, 6):
        step(second, model, update)
    assert bitwise_equal(weights(model), weights(expected))
