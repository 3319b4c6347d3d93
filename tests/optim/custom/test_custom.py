"""Custom optimizers: the checks before training, learning rates, and saving and loading."""

import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.model.llama import Llama
from llama_c4.optim.build import build_optimizer, plan_optimizers
from llama_c4.optim.custom.plan import CustomPlan
from llama_c4.optim.named_state import build_named_optimizer_state, load_optimizer_state
from llama_c4.optim.optimizer import set_lr
from llama_c4.run.checks.optimizer_trial import run_trial
from llama_c4.run.compose import compose_config
from llama_c4.runtime.seeding import get_rng_state
from tests.end_to_end.runs import assert_same
from tests.optim.cases import optim_config, step, trained
from tests.optim.survey import classify
from tests.tiers import slow_after_first_case
from tests.tiny_llama import llama_config, tiny_llama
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


def check(optim: Any, model: Any = None) -> None:
    for plan in plan_optimizers(optim, model or tiny_llama()):
        if isinstance(plan, CustomPlan):
            run_trial(plan, "auto")


CLASSES = "tests.optim.classes"
COUNTING = f"{__name__}.Counting"
NADAM = "torch.optim.NAdam"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("class_path", "overrides", "fragments"),
    [
        ("nowhere.Lion", [], ["optim._target_=nowhere.Lion", "no such module"]),
        ("torch.optim.Nadam", [], ["optim._target_=torch.optim.Nadam", "torch.optim.Optimizer", "Adam"]),
        ("math.sqrt", [], ["optim._target_=math.sqrt"]),
        (NADAM, ["optim.init_args.beta=0.9"], ["NAdam", "optim.betas"]),
        (NADAM, ["optim.init_args.betas=0.9"], ["optim.betas=0.9", "tuple[float, float]"]),
        (NADAM, ["optim.init_args.betas=[0.9,2]"], ["ValueError: Invalid beta parameter"]),
        (NADAM, ["optim.init_args.weight_decay=0.1"], ["is set by optim.weight_decay"]),
        (COUNTING, ["optim.init_args.words={}"], ["optim.rate", "Counting"]),
        ("torch.optim.LBFGS", [], ["torch.optim.LBFGS", "test step"]),
        ("torch.optim.SparseAdam", [], ["does not support dense gradients"]),
        (f"{__name__}.Broken", [], ["KeyError: 'momentum' (test_custom.py, line "]),
        (f"{CLASSES}.HidesMomentum", [], ["HidesMomentum", "resumed run would differ"]),
        (f"{CLASSES}.EvalChangesState", [], ["eval()"]),
        (f"{CLASSES}.KeepsIterator", [], ["state_dict().state.0.iterator is a builtins.range_iterator"]),
        (f"{CLASSES}.NeedsHessian", [], ["update_hessian()", "step(self, closure)"]),
        (f"{CLASSES}.NeedsOptionalClosure", [], ["step(self, closure)"]),
        (f"{CLASSES}.NeedsRanks", [], ["runtime.processes"]),
        (f"{CLASSES}.NeedsMatrices", [], ["+optim.groups.rest._target_=torch.optim.AdamW"]),
        (f"{CLASSES}.FixesSecondGroup", ["optim.lr=0"], ["optim.lr=0", "0.003"]),
        (f"{CLASSES}.ReadsScale", ["optim.groups.norm.scael=2"], ["optim.groups.norm.scael=2", "norm.scale?"]),
        (NADAM, ["optim.groups.norm.rank=2"], ["optim.groups.norm.rank=2", "no effect"]),
        (NADAM, ["optim.groups.norm.betas=[0.9,2]"], ["optim.groups.norm.betas=[0.9,2]", "Invalid beta"]),
        (NADAM, ["optim.groups.norm._target_=torch.optim.SGD", "optim.groups.norm.momentun=0.9"], ["norm.momentum?"]),
    ],
)
def test_unusable_class_or_argument_is_rejected(class_path: str, overrides: list[str], fragments: list[str]) -> None:
    with pytest.raises(ConfigError) as caught:
        check(custom(class_path, *overrides))
    message = str(caught.value)
    assert all(fragment in message for fragment in fragments) and "\n" not in message, message


def test_module_is_found_in_the_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "own_descent.py").write_text("import torch\n\nclass Own(torch.optim.SGD):\n    pass\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if entry])
    assert type(build_optimizer(custom("own_descent.Own"), tiny_llama(), kernel="auto")).__name__ == "Own"


@slow_after_first_case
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


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    ["CountsInAttribute", "Noisy", "KeepsOtherTypes", "ExtendedAdamW", "RejectsUnknownOptions", "UpdatesHessian"],
)
def test_resumes_exactly_from_checkpoint_files(name: str) -> None:
    assert classify(f"{CLASSES}.{name}", num_updates=6, resume_after=(3, 8)).startswith("exact")


@pytest.mark.parametrize("name", ["LoadsInSetstate", "ReplacesAdamState", "MigratesGroups"])
def test_only_a_custom_setstate_receives_the_saved_state_and_it_is_not_cast(name: str) -> None:
    optim = custom(f"{CLASSES}.{name}")
    expected, model = (tiny_llama(dtype=torch.float32) for _ in range(2))
    first, second = (build_optimizer(optim, m, kernel="auto") for m in (expected, model))
    step(first, expected, 0)
    model.load_state_dict(expected.state_dict())
    load_optimizer_state(second, model, build_named_optimizer_state(first, expected))
    step(first, expected, 1)
    step(second, model, 1)
    assert bitwise_equal(weights(model), weights(expected))
    assert_same(second.state_dict()["state"], first.state_dict()["state"])


@pytest.mark.slow
def test_suggested_overrides_for_a_matrix_optimizer_work() -> None:
    with pytest.raises(ConfigError) as caught:
        check(custom(f"{CLASSES}.NeedsMatrices"))
    overrides = [word for word in str(caught.value).split() if word.startswith("+optim.")]
    assert len(overrides) == 3
    check(custom(f"{CLASSES}.NeedsMatrices", *overrides))


@pytest.mark.slow
def test_class_that_needs_large_tensors_is_tested_on_them() -> None:
    check(custom(f"{CLASSES}.NeedsLargeTensors"), Llama(llama_config(hidden_size=64), device="meta"))


def test_error_with_large_tensors_is_reported() -> None:
    with pytest.raises(ConfigError, match="the real mistake"):
        check(custom(f"{CLASSES}.FailsForTwoReasons"), Llama(llama_config(hidden_size=64), device="meta"))


@pytest.mark.slow
def test_trial_passes_a_required_closure() -> None:
    check(custom(f"{CLASSES}.TakesSecondGradient"))


@pytest.mark.slow
def test_trial_changes_neither_the_model_nor_the_global_generators() -> None:
    optim, model = custom(f"{CLASSES}.Noisy"), tiny_llama()
    before = get_rng_state()
    check(optim, model)
    assert_same(get_rng_state(), before)
    assert bitwise_equal(weights(model), weights(tiny_llama())) and all(p.grad is None for p in model.parameters())


@pytest.mark.parametrize(("name", "expected"), [("HalvesSecondGroup", 0.001), ("FixesSecondGroup", 0.0006)])
def test_learning_rates_that_the_class_sets_follow_the_schedule(name: str, expected: float) -> None:
    optimizer = build_optimizer(custom(f"{CLASSES}.{name}"), tiny_llama(), kernel="auto")
    set_lr(optimizer, 0.002)
    assert [group["lr"] for group in optimizer.param_groups] == pytest.approx([0.002, expected], rel=1e-15)


@pytest.mark.parametrize("name", ["Base", "RejectsUnknownOptions"])
def test_groups_have_parameter_names(name: str) -> None:
    model = tiny_llama()
    for group in build_optimizer(custom(f"{CLASSES}.{name}"), model, kernel="auto").param_groups:
        assert [id(model.get_parameter(key)) for key in group["param_names"]] == [id(p) for p in group["params"]]


@pytest.mark.parametrize("class_path", [NADAM, COUNTING, f"{CLASSES}.HalvesSecondGroup"])
def test_state_in_the_older_format_resumes_with_one_learning_rate(class_path: str) -> None:
    optim = custom(class_path, *["optim.init_args={words:{},rate:0.5}"] * (class_path == COUNTING))
    expected, model = tiny_llama(), tiny_llama()
    first, second = (build_optimizer(optim, m, kernel="auto") for m in (expected, model))
    for group in first.param_groups:
        del group["schedule_factor"], group["param_names"]
    for update in range(2):
        step(first, expected, update)
    saved = {
        "name": type(first).__name__,
        "rule": {},
        "parameters": {name: first.state[p] for name, p in expected.named_parameters() if first.state.get(p)},
        "groups": [{k: v for k, v in g.items() if k not in ("params", "lr", "foreach")} for g in first.param_groups],
    }
    model.load_state_dict(expected.state_dict())
    load_optimizer_state(second, model, saved)
    step(first, expected, 3)
    step(second, model, 3)
    assert bitwise_equal(weights(model), weights(expected))


def test_saved_attribute_cannot_replace_a_method() -> None:
    model = tiny_llama()
    optimizer = build_optimizer(custom(f"{CLASSES}.Base"), model, kernel="auto")
    saved = build_named_optimizer_state(optimizer, model)
    with pytest.raises(CheckpointError, match=r"self\.direction"):
        load_optimizer_state(optimizer, model, saved | {"attributes": {"direction": 1}})


@pytest.mark.slow
def test_lost_state_is_detected_at_a_small_learning_rate() -> None:
    with pytest.raises(ConfigError, match="would differ"):
        check(custom(f"{CLASSES}.HidesMomentum", "optim.lr=1e-6"), tiny_llama(dtype=torch.float32))
