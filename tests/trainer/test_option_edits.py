"""Contract: a setting that a callback writes into the groups of a built-in optimizer takes effect, or gets a warning.

The optimizers and their settings come from the schema, so a new one is covered without an edit.
"""

import dataclasses
import io
import typing

import pytest
import torch

from llama_c4.optim.build import build_optimizer
from llama_c4.optim.named_state import build_named_optimizer_state, find_resume_obstacle, load_optimizer_state
from llama_c4.optim.optimizer import schedule_momentum, set_lr
from llama_c4.trainer.option_edits import STEP_EVENT, OptionEdits
from tests.optim.cases import BUILT_IN, gradients_at, optim_config
from tests.tiers import slow_after_first_case
from tests.tiny_llama import tiny_llama

NUM_UPDATES = 6
LR = 0.01
CONFIG_ONLY = {
    *("grad_clip", "down_lr_ratio", "version", "decay_version", "rescaled_from"),
    *("momentum_start", "momentum_warmup_steps", "momentum_cooldown_start", "momentum_cooldown_steps"),
}
"""The settings that only warn. All others must take effect."""


class Loop:
    """A plain loop around an optimizer, in which a callback may edit the groups."""

    def __init__(self, optim):
        self.model = tiny_llama()
        self.optimizer = build_optimizer(optim, self.model, kernel="auto")
        self.warnings = set()
        parameters = list(self.model.parameters())
        self.edits = OptionEdits(self.optimizer, parameters, lambda name, problem: self.warnings.add(problem))

    def call(self, event, edit):
        with self.edits.watch("test", event):
            for group in self.optimizer.param_groups:
                edit(group)

    def train(self, updates=range(NUM_UPDATES), edit=lambda group: None):
        for update in updates:
            for p, gradient in zip(self.model.parameters(), gradients_at(update, self.model).values(), strict=True):
                p.grad = gradient
            set_lr(self.optimizer, LR)
            schedule_momentum(self.optimizer)
            self.call(STEP_EVENT, edit)
            self.optimizer.step()
            self.edits.end_step()
        return torch.cat([p.detach().flatten() for p in self.model.parameters()])

    def resume(self, optim):
        file = io.BytesIO()
        torch.save([build_named_optimizer_state(self.optimizer, self.model), self.edits.collect("test")], file)
        file.seek(0)
        state, options = torch.load(file, weights_only=True)
        resumed = Loop(optim)
        resumed.model.load_state_dict(self.model.state_dict())
        load_optimizer_state(resumed.optimizer, resumed.model, state)
        resumed.edits.restore("test", options)
        return resumed


def list_other_values(optim):
    """Yield each setting of the optimizer's own section, except the rate, with another valid value."""
    hints = typing.get_type_hints(type(optim))
    for key, value in vars(optim).items():
        if key in ("name", "groups", "lr") or dataclasses.is_dataclass(value):
            continue
        if typing.get_origin(hints[key]) is typing.Literal:
            yield key, next(choice for choice in typing.get_args(hints[key]) if choice != value)
        elif isinstance(value, float):
            yield key, 0.01 if key == "eps" else value / 2
        else:
            yield key, (value or 8) + 1


def build_edit(key, value):
    """Write a setting into the groups that the config's own section describes, in torch's format."""

    def edit(group):
        is_undecayed = key == "weight_decay" and group["params"][0].dim() < 2
        if group.get("role", "matrix") != "matrix" or is_undecayed:
            return
        if key in ("beta1", "beta2") and "betas" in group:
            betas = list(group["betas"])
            betas[int(key[-1]) - 1] = value
            group["betas"] = tuple(betas)
        else:
            group[key] = value

    return edit


@slow_after_first_case
@pytest.mark.parametrize("name", sorted(BUILT_IN, key=lambda name: name != "muon"))
def test_each_setting_acts_as_in_the_config_and_resumes_or_else_warns(name):
    optim = optim_config(name)
    default = Loop(optim).train()
    for key, value in list_other_values(optim):
        edit = build_edit(key, value)
        loop = Loop(optim)
        weights = loop.train(edit=edit)
        if key in CONFIG_ONLY:
            (warning,) = loop.warnings
            assert torch.equal(weights, default) and f'group["{key}"] has no effect' in warning
            continue

        is_scheduled = key == "momentum" and hasattr(optim, "momentum_start")
        settings = {key: value, "momentum_start": value} if is_scheduled else {key: value}
        assert torch.equal(weights, Loop(dataclasses.replace(optim, **settings)).train()), key
        assert not torch.equal(weights, default) and not loop.warnings, key

        once = Loop(optim)
        once.call("on_train_start", edit)
        once.train(range(3))
        if is_scheduled:
            (warning,) = once.warnings
            assert 'group["momentum"]' in warning and STEP_EVENT in warning
        elif obstacle := find_resume_obstacle(once.optimizer):
            assert key == "window" and key in obstacle
        else:
            assert torch.equal(once.resume(optim).train(range(3, NUM_UPDATES)), weights), key


@pytest.mark.parametrize("name", BUILT_IN)
def test_every_group_names_its_algorithm(name):
    groups = Loop(optim_config(name)).optimizer.param_groups
    kinds_by_role = {None: name, "matrix": "muon"}
    assert [group["kind"] for group in groups] == [kinds_by_role.get(group.get("role"), "adamw") for group in groups]


@pytest.mark.parametrize(
    ("name", "options", "expected"),
    [
        ("sgd", {"momentum": 0.9}, "optim=heavy_ball"),
        ("adamw", {"momentum": 0.9}, "betas"),
        ("adamw", {"beta1": 0.5}, "betas"),
        ("muon", {"nesterov": False}, "ns_steps"),
        ("muon", {"momentum": 0.9}, None),  # the Adam groups lack it
        ("muon", {"momentum": 0.95}, None),  # the matrices have this value already
        ("muon", {"betas": (0.5, 0.6)}, None),
        ("muon", {"initial_lr": 0.5, "name": "mine"}, None),
    ],
)
def test_a_loop_over_all_groups_warns_only_if_none_reads_the_option(name, options, expected):
    loop = Loop(optim_config(name))
    loop.train(range(2), lambda group: group.update(options))
    assert [expected in warning for warning in loop.warnings] == ([True] if expected else [])


def test_groups_with_different_options_are_not_stacked():
    def edit(group):
        if any("w_down" in name for name in group["param_names"]):
            group["ns_steps"] = 1

    mixed, default, single = Loop(optim_config("muon")), Loop(optim_config("muon")), Loop(optim_config("muon"))
    mixed.train(edit=edit)
    default.train()
    single.train(edit=build_edit("ns_steps", 1))
    for name, p in mixed.model.named_parameters():
        expected = single if "w_down" in name else default
        torch.testing.assert_close(p, expected.model.get_parameter(name), rtol=1e-12, atol=1e-14)
