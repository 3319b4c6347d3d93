"""Targets are instantiated as Hydra would, after their arguments have been checked."""

import dataclasses
import random
from functools import partial
from typing import Annotated

import pytest
import torch
from hydra.utils import instantiate

from llama_c4.config.errors import ConfigError
from llama_c4.config.instantiate import bind_target, has_relative_rate, list_nested_targets, translate_user_errors
from llama_c4.config.schema import CustomClass


@dataclasses.dataclass
class Sizes:
    width: int
    depth: int = 2


def collect(*args, a=None, b=None):
    return {"args": list(args), "a": a, "b": b}


def typed(sizes: Sizes, betas: tuple[float, float] = (0.9, 0.99), pair=(1, 2), config=None, vocab_size: int = 0):
    return sizes, betas, pair, config, vocab_size


class Base:
    def __init__(self, precondition_frequency=10):
        self.frequency = precondition_frequency


class Open(Base):
    def __init__(self, eps=1e-8, **kwargs):
        super().__init__(kwargs.get("precondition_frequency", 10))
        self.eps2 = kwargs.get("eps2")

    @classmethod
    def create(cls):
        return cls()


def broken():
    return 1 / 0


def bind(name, offered=None, base=object, **arguments):
    path = name if name.startswith(("torch", "missing")) else f"{__name__}.{name}"
    return bind_target("model", CustomClass(class_path=path, init_args=arguments), offered=offered, base=base)


def draw_value(rng, depth):
    kind = rng.randrange(5 if depth else 1)
    if kind == 0:
        return rng.choice([1, 2.5, "text", None, True])
    if kind == 1:
        return [draw_value(rng, depth - 1) for _ in range(rng.randrange(3))]
    values = {name: draw_value(rng, depth - 1) for name in rng.sample("ab", rng.randrange(3))}
    if kind == 2:
        return values
    return values | {"_target_": f"{__name__}.collect", "_args_": [draw_value(rng, depth - 1)] * (kind - 3)}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")  # Hydra 1.4 asks for a list of allowed targets
def test_nested_targets_match_hydra():
    rng = random.Random(0)
    for _ in range(25):
        arguments = {"a": draw_value(rng, 3), "b": draw_value(rng, 3)}
        assert bind("collect", **arguments)() == instantiate(
            {"_target_": f"{__name__}.collect", **arguments}, _convert_="all"
        )


def test_every_call_creates_new_nested_objects():
    target = bind("collect", a={"_target_": "torch.nn.GELU"}, b=[1])
    first, second = target(), target()
    first["b"].append(2)
    assert isinstance(first["a"], torch.nn.GELU) and first["a"] is not second["a"] and target()["b"] == [1]


def test_partial_targets_are_passed_without_being_called():
    sgd = {"_target_": "torch.optim.SGD", "_partial_": True}
    result = bind("collect", a=sgd, b=sgd | {"lr": 0.5})()
    assert result["a"] is torch.optim.SGD
    assert isinstance(result["b"], partial) and result["b"].keywords == {"lr": 0.5}


def test_arguments_are_converted_to_their_annotated_types():
    arguments = {"sizes": {"width": 4}, "betas": [0.5, 1], "pair": [3, 4], "config": {"depth": 7}}
    sizes, betas, pair, config, vocab_size = bind("typed", {"vocab_size": 9, "unused": 1}, **arguments)()
    assert (sizes, betas, pair, vocab_size) == (Sizes(4), (0.5, 1.0), (3, 4), 9)
    assert config.depth == config["depth"] == 7


def test_a_class_method_is_a_target():
    assert isinstance(bind("Open.create", base=Open)(), Open)


def test_kwargs_accept_the_names_that_the_class_uses():
    instance = bind("Open", precondition_frequency=1, eps2=3)()
    assert (instance.frequency, instance.eps2) == (1, 3)


def test_unchecked_kwargs_cause_a_warning(capsys):
    bind("Open", flavour=1)
    assert "model.flavour" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "arguments", "expected"),
    [
        ("Open", {"precondition_frequncy": 1}, "model.precondition_frequency"),
        ("typed", {"sizes": {"widht": 1}}, "model.sizes.width"),
        ("typed", {"sizes": {"width": 1}, "betas": 0.9}, "model.betas=0.9"),
        ("typed", {"sizes": {"width": 1}, "betas": {"1": 0.5}}, r"model.betas=\[0.9,0.99]"),
        ("typed", {"sizes": {"width": 1}, "pair": {"0": 3}}, r"model.pair=\[1,2]"),
        ("typed", {}, "model.sizes=VALUE"),
        ("collect", {"a": {"_target_": "torch.nn.GELUU"}}, "model.a._target_=torch.nn.GELUU"),
        ("collect", {"a": {"_target_": "GELU"}}, "model.a._target_=GELU"),
        ("missing_module.Net", {}, "PYTHONPATH"),
        ("torch.nn.Linnear", {}, "Linear"),
    ],
)
def test_invalid_targets_and_arguments_are_rejected_before_the_call(name, arguments, expected):
    with pytest.raises(ConfigError, match=expected):
        bind(name, **arguments)


def test_the_result_must_have_the_expected_type():
    with pytest.raises(ConfigError, match="Module"):
        bind("Sizes", base=torch.nn.Module, width=1)
    with pytest.raises(ConfigError, match="dict"):
        bind("collect", base=torch.nn.Module)()


def test_errors_in_user_code_give_the_file_and_line():
    line = broken.__code__.co_firstlineno + 1
    expected = rf"ZeroDivisionError.*test_instantiate.py, line {line}"
    with pytest.raises(ConfigError, match=expected), translate_user_errors("model", "the constructor"):
        bind("broken")()


def test_nested_targets_are_listed_without_importing_them():
    arguments = {"a": [{"_target_": "x.A", "b": {"_target_": "y.B"}}]}
    assert list(list_nested_targets("model", arguments)) == [("model.a.0", "x.A"), ("model.a.0.b", "y.B")]


def formatted(lr: Annotated[float, f"at most {len(__name__):3}"] = 1, params: Undefined = None):  # noqa: F821
    return lr


def unpacked(lr: Annotated[float, dict(**{"gt": 0})] = 1):  # noqa: PIE804
    return lr


@pytest.mark.parametrize("name", ["formatted", "unpacked"])
def test_annotation_that_has_no_string_form_is_accepted(name):
    assert has_relative_rate("optim", f"{__name__}.{name}")
    assert bind(name, lr=0.5)() == 0.5
