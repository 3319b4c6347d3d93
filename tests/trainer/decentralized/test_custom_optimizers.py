"""Each worker has its own instance of a custom optimizer, unless the class would undo the mixing."""

import pytest
import torch

from llama_c4.config.errors import ConfigError
from llama_c4.run.checks.config_and_inputs import check_config
from tests.tiers import slow_after_first_case
from tests.trainer.decentralized.toy_runs import ATC, BETAS, ToyRun, assert_same_training, compose_toy

DILOCO = "topology=diloco topology.local_steps=3"


class KeepsReferences(torch.optim.Optimizer):
    """Heavy ball with an optimistic gradient. It replaces `p.data`, and keeps old tensors without copying them."""

    def __init__(self, params, lr: float) -> None:
        super().__init__(params, {"lr": lr})

    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            for p in group["params"]:
                state = self.state[p]
                velocity = p.data - state.get("weights", p.data)
                gradient = 2 * p.grad - state.get("gradient", 0)
                state.update(weights=p.data, gradient=p.grad)
                p.data = p.data + 0.5 * velocity - group["lr"] * gradient


class Lookahead(torch.optim.Optimizer):
    """SGD that returns half of the way to its slow weights every five steps."""

    def __init__(self, params, lr: float) -> None:
        super().__init__(params, {"lr": lr})
        self.count = 0

    def step(self, closure: None = None) -> None:
        self.count += 1
        for group in self.param_groups:
            for p in group["params"]:
                slow = self.state[p].setdefault("slow", p.data.clone())
                p.data -= group["lr"] * p.grad
                if self.count % 5 == 0:
                    slow.lerp_(p.data, 0.5)
                    p.data.copy_(slow)


@slow_after_first_case
@pytest.mark.parametrize("topology", ["topology=packed4_awc", DILOCO])
def test_torch_adamw_matches_the_built_in_optimizer(topology: str) -> None:
    custom = "optim._target_=torch.optim.AdamW optim.betas=[0.9,0.98] optim.weight_decay=0.1"
    assert_same_training(f"{topology} {custom}", f"{topology} {BETAS}")


@pytest.mark.slow
def test_class_of_a_group_follows_the_settings_of_each_worker() -> None:
    built_in = f"{ATC} {BETAS} optim.lr=[0.01,0.002,0.005,0.001] optim.weight_decay=[0,0.1,0.2,0.3]"
    group = "optim.groups.matrix._target_=torch.optim.AdamW optim.groups.matrix.betas=[0.9,0.98]"
    assert_same_training(f"{built_in} {group}", built_in)


@pytest.mark.slow
def test_class_that_keeps_references_trains_as_on_a_single_model() -> None:
    optimizer = f"optim._target_={__name__}.KeepsReferences"
    assert_same_training(f"{ATC} topology.num_workers=1 {optimizer}", optimizer)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "key"), [(ATC, "optim"), (ATC, "optim.groups.norm"), (f"{DILOCO} topology.name=identity", "optim")]
)
def test_class_with_its_own_weights_is_rejected(topology: str, key: str) -> None:
    with pytest.raises(ConfigError, match=rf"{key}._target_=\S+Lookahead.* 50%"):
        check_config(compose_toy(f"{topology} {key}._target_={__name__}.Lookahead"))


@pytest.mark.slow
def test_class_with_its_own_weights_works_without_mixing() -> None:
    optimizer = f"optim._target_={__name__}.Lookahead"
    assert_same_training(f"{ATC} topology.name=identity topology.num_workers=1 {optimizer}", optimizer)


@pytest.mark.slow
def test_madgrad_is_rejected() -> None:
    pytest.importorskip("pytorch_optimizer")
    with pytest.raises(ConfigError, match=r"MADGRAD.*mixing"):
        check_config(compose_toy(f"{ATC} optim._target_=pytorch_optimizer.MADGRAD"))


@pytest.mark.slow
def test_evaluation_weights_are_rejected_with_and_without_a_trial() -> None:
    pytest.importorskip("schedulefree")
    with pytest.raises(ConfigError, match="topology=sync"):
        check_config(compose_toy("topology=identity optim=schedule_free lr_schedule=cosine"))
    with pytest.raises(ConfigError, match="topology=sync"):
        ToyRun("topology=identity optim=schedule_free lr_schedule=cosine run.debug=true")
