"""Contract tests for the built-in optimizers. A new one is included automatically, and needs an entry in `REFERENCES`.

`test_libraries.py` covers the optimizers of other libraries, such as `optim=soap`, which follow their own rules.
"""

import copy
import io
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch import nn

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.optim.build import RULES, build_optimizer
from llama_c4.optim.named_state import build_header, build_named_optimizer_state, load_optimizer_state
from llama_c4.optim.optimizer import set_lr
from llama_c4.run.compose import compose_config
from tests.optim.cases import (
    BUILT_IN,
    LRS,
    TORCH,
    decay_fraction,
    gradients_at,
    optim_config,
    step,
    torch_optim_config,
    trained,
)
from tests.optim.references import REFERENCES
from tests.tiny_llama import llama_engine, tiny_llama
from tests.tiny_packed import update_at
from tests.tiny_training import TinyStream, bitwise_equal, weights

KERNELS = ["auto", "fused", "foreach", "plain"]
LINEAR = {"sgd", "heavy_ball", "nesterov"}
every_optimizer = pytest.mark.parametrize("name", BUILT_IN)


def has_kernel(name: str, kernel: str) -> bool:
    return kernel != "fused" or name == "adamw"


def test_every_built_in_optimizer_has_a_rule_and_a_reference() -> None:
    assert set(RULES) == set(BUILT_IN) == set(REFERENCES)


@every_optimizer
def test_schema_states_the_size_of_the_state_and_options_of_the_groups(name: str) -> None:
    optim, model = optim_config(name), tiny_llama()
    optimizer = build_optimizer(optim, model, kernel="auto")
    step(optimizer, model, 0)
    num_matrix_states = optim.num_states if optim.num_matrix_states is None else optim.num_matrix_states
    for key, expected in (("embedding.weight", optim.num_states), ("layers.0.ffn.w_up.weight", num_matrix_states)):
        p = model.get_parameter(key)
        assert sum(getattr(value, "shape", None) == p.shape for value in optimizer.state[p].values()) == expected
    assert set(optim.group_options) - {"beta1", "beta2"} <= optimizer.param_groups[-1].keys()


@every_optimizer
def test_a_copy_takes_the_same_step(name: str) -> None:
    model = tiny_llama()
    optimizer = build_optimizer(optim_config(name), model, kernel="auto")
    step(optimizer, model, 0)
    copied_model, copied_optimizer = copy.deepcopy((model, optimizer))
    step(optimizer, model, 1)
    step(copied_optimizer, copied_model, 1)
    assert bitwise_equal(weights(copied_model), weights(model))


@pytest.mark.parametrize("kernel", KERNELS)
@every_optimizer
def test_matches_reference_loop(name: str, kernel: str) -> None:
    if not has_kernel(name, kernel):
        pytest.skip("unsupported kernel")
    optim, updates = optim_config(name), range(7)
    start, model = tiny_llama(), trained(optim_config(name), updates, kernel=kernel)
    for parameter, p in model.named_parameters():
        history = [gradients_at(t, start)[parameter] for t in updates]
        x = start.get_parameter(parameter).detach()
        expected = REFERENCES[name](parameter, x, history, LRS[: len(history)], optim)
        torch.testing.assert_close(p.detach(), expected, rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("kernel", KERNELS)
@every_optimizer
def test_kernel_is_supported_or_rejected_by_validation(name: str, kernel: str) -> None:
    overrides = [f"optim={name}", f"runtime.optimizer_kernel={kernel}"]
    if has_kernel(name, kernel):
        build_optimizer(compose_config(overrides).optim, tiny_llama(), kernel=kernel)
        return
    with pytest.raises(ConfigError, match=r"runtime\.optimizer_kernel=fused"):
        compose_config(overrides)


@every_optimizer
def test_every_parameter_is_in_one_group_and_moves(name: str) -> None:
    model, before = tiny_llama(), weights(tiny_llama())
    optimizer = build_optimizer(optim_config(name), model, kernel="auto")
    grouped = [id(p) for group in optimizer.param_groups for p in group["params"]]
    assert sorted(grouped) == sorted(id(p) for p in model.parameters())
    step(optimizer, model, 0)
    assert not any(torch.equal(p, before[key]) for key, p in model.named_parameters())


@every_optimizer
def test_zero_lr_changes_only_the_state(name: str) -> None:
    model, before = tiny_llama(), weights(tiny_llama())
    optimizer = build_optimizer(optim_config(name), model, kernel="auto")
    step(optimizer, model, 2)
    assert LRS[2] == 0 and bitwise_equal(weights(model), before)
    assert {
        int(state.get("step", 1)) for state in build_named_optimizer_state(optimizer, model)["parameters"].values()
    } == {1}


@every_optimizer
def test_zero_gradients_only_decay_matrices_and_stay_finite(name: str) -> None:
    optim, model, before = optim_config(name), tiny_llama(), weights(tiny_llama())
    optimizer = build_optimizer(optim, model, kernel="auto")
    for _ in range(3):
        for p in model.parameters():
            p.grad = torch.zeros_like(p)
        set_lr(optimizer, 0.01)
        optimizer.step()
    for key, p in model.named_parameters():
        is_gated = name == "speedrun" and key.startswith("embedding")  # cautious decay: the update is 0
        expected = before[key] * (1 - (0.0 if is_gated else decay_fraction(optim, key, p, 0.01))) ** 3
        torch.testing.assert_close(p.detach(), expected, rtol=1e-13, atol=0)
    step(optimizer, model, 0)
    assert all(torch.isfinite(p).all() for p in model.parameters())


@every_optimizer
def test_decay_is_decoupled_from_the_gradient(name: str) -> None:
    """Decay removes the same fraction regardless of the gradient, from all elements or from a masked subset."""
    optim, start = optim_config(name), weights(tiny_llama())
    no_decay = ["optim.embedding.weight_decay=0"] if hasattr(optim, "embedding") else []
    no_decay += ["optim.adam.lm_head.weight_decay=0"] if name == "speedrun" else []
    with_decay = weights(trained(optim, [0]))
    without = weights(trained(optim_config(name, "optim.weight_decay=0", *no_decay), [0]))
    for key, x in start.items():
        decayed, full_decay = without[key] - with_decay[key], decay_fraction(optim, key, x, LRS[0]) * x
        is_decayed = torch.isclose(decayed, full_decay, rtol=1e-9, atol=1e-15)
        assert (is_decayed | (decayed == 0)).all() and is_decayed.double().mean() > 0.25


@pytest.mark.slow
@pytest.mark.parametrize("name", [*BUILT_IN, *TORCH])
def test_resume_after_any_update_is_bitwise_exact(name: str) -> None:
    optim, expected_model = (torch_optim_config if name in TORCH else optim_config)(name), tiny_llama()
    uninterrupted = build_optimizer(optim, expected_model, kernel="auto")
    files = []
    for update in range(7):
        file = io.BytesIO()
        torch.save(
            {
                "model": expected_model.state_dict(),
                "optimizer": build_named_optimizer_state(uninterrupted, expected_model),
            },
            file,
        )
        files.append(file)
        step(uninterrupted, expected_model, update)
    for cut, file in enumerate(files):
        file.seek(0)
        saved, model = torch.load(file, weights_only=True), tiny_llama()
        optimizer = build_optimizer(optim, model, kernel="auto")
        model.load_state_dict(saved["model"])
        load_optimizer_state(optimizer, model, saved["optimizer"])
        for update in range(cut, 7):
            step(optimizer, model, update)
        assert bitwise_equal(weights(model), weights(expected_model)), cut
        assert bitwise_equal(
            build_named_optimizer_state(optimizer, model), build_named_optimizer_state(uninterrupted, expected_model)
        ), cut


@pytest.mark.parametrize("saver", ["auto", "plain"])
@every_optimizer
def test_state_loads_across_kernels(name: str, saver: str) -> None:
    optim, model, expected_model = optim_config(name), tiny_llama(), trained(optim_config(name), range(5))
    first = build_optimizer(optim, model, kernel=saver)
    for update in range(3):
        step(first, model, update)
    second = build_optimizer(optim, model, kernel="plain" if saver == "auto" else "auto")
    load_optimizer_state(second, model, build_named_optimizer_state(first, model))
    for update in range(3, 5):
        step(second, model, update)
    for key, p in model.named_parameters():
        torch.testing.assert_close(p, expected_model.get_parameter(key), rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("other", BUILT_IN)
@every_optimizer
def test_state_of_another_optimizer_is_rejected(name: str, other: str) -> None:
    model = tiny_llama()
    theirs, ours = (build_optimizer(optim_config(n), model, kernel="auto") for n in (other, name))
    step(theirs, model, 0)
    if name == other:
        load_optimizer_state(ours, model, build_named_optimizer_state(theirs, model))
        return
    with pytest.raises(CheckpointError, match=build_header(theirs)["name"]):
        load_optimizer_state(ours, model, build_named_optimizer_state(theirs, model))
    assert not ours.state


@pytest.mark.parametrize("damage", ["transposed", "longer", "missing", "nan"])
@every_optimizer
def test_corrupt_state_is_rejected_without_changes(name: str, damage: str) -> None:
    if name == "adamw":
        pytest.skip("third-party class; checkpoint checksums detect corruption")
    model = tiny_llama()
    first, second = (build_optimizer(optim_config(name), model, kernel="auto") for _ in range(2))
    step(first, model, 0)
    saved = build_named_optimizer_state(first, model)
    state = saved["parameters"]["layers.0.ffn.w_up.weight"]
    key = next((key for key in state if key != "step"), None)
    if key is None:
        state["unknown"] = torch.zeros(16, 8)
    elif damage == "missing":
        del state[key]
    else:
        corruptions = {
            "transposed": lambda t: t.mT.clone(),
            "longer": lambda t: torch.cat([t, t]),
            "nan": lambda t: t * torch.nan,
        }
        state[key] = corruptions[damage](state[key])
    with pytest.raises(CheckpointError):
        load_optimizer_state(second, model, saved)
    assert not second.state


class ReversedParameters(nn.Module):
    """Wraps a model and yields its parameters in reverse order."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def named_parameters(self, *args: Any, **kwargs: Any) -> Iterator[tuple[str, nn.Parameter]]:
        yield from reversed(list(self.model.named_parameters()))

    def parameters(self, recurse: bool = True) -> Iterator[nn.Parameter]:
        yield from (p for _, p in self.named_parameters())


@pytest.mark.parametrize("kernel", ["auto", "plain"])
@every_optimizer
def test_the_order_of_parameters_does_not_matter(name: str, kernel: str) -> None:
    forwards = trained(optim_config(name), range(5), kernel=kernel)
    backwards = dict(
        trained(optim_config(name), range(5), kernel=kernel, model=ReversedParameters(tiny_llama())).named_parameters()
    )
    for key, p in forwards.named_parameters():
        torch.testing.assert_close(p, backwards[key], rtol=1e-13, atol=1e-15)


@every_optimizer
def test_updates_are_linear_in_or_invariant_to_the_gradient_scale(name: str) -> None:
    optim, start = optim_config(name, "optim.weight_decay=0"), weights(tiny_llama())
    small, large = (weights(trained(optim, range(3), scale=scale)) for scale in (1e3, 1e6))
    decay = decay_fraction(optim, "embedding.weight", start["embedding.weight"], 1.0)  # nonzero for Muon variants
    factor = 1e3 if name in LINEAR else 1.0
    for key, x in start.items():
        if decay == 0 or not key.startswith("embedding"):
            torch.testing.assert_close(large[key] - x, factor * (small[key] - x), rtol=1e-7, atol=1e-10)


@every_optimizer
def test_updates_are_bitwise_reproducible(name: str) -> None:
    first, second = (weights(trained(optim_config(name), range(4), kernel="auto")) for _ in range(2))
    assert bitwise_equal(first, second)


@pytest.mark.parametrize("kernel", ["auto", "plain"])
@every_optimizer
def test_float32_is_close_to_float64(name: str, kernel: str) -> None:
    exact = trained(optim_config(name), range(6))
    rounded = trained(optim_config(name), range(6), kernel=kernel, model=tiny_llama(dtype=torch.float32))
    for key, p in rounded.named_parameters():
        torch.testing.assert_close(p.double(), exact.get_parameter(key), rtol=2e-4, atol=2e-5)


@every_optimizer
def test_parameter_without_gradient_is_skipped_and_others_are_unaffected(name: str) -> None:
    skipped, model, expected_model = "layers.0.ffn.w_up.weight", tiny_llama(), trained(optim_config(name), range(2))
    before = model.get_parameter(skipped).detach().clone()
    optimizer = build_optimizer(optim_config(name), model, kernel="auto")
    for update in range(2):
        for key, g in gradients_at(update, model).items():
            model.get_parameter(key).grad = None if key == skipped else g
        set_lr(optimizer, LRS[update])
        optimizer.step()
    assert torch.equal(model.get_parameter(skipped), before)
    for key, p in model.named_parameters():
        if key != skipped:
            torch.testing.assert_close(p, expected_model.get_parameter(key), rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@every_optimizer
def test_half_precision_parameters_are_rejected(name: str, dtype: torch.dtype) -> None:
    with pytest.raises(ConfigError, match="precision=bfloat16"):
        build_optimizer(optim_config(name), tiny_llama().to(dtype), kernel="auto")


@pytest.mark.slow
@every_optimizer
def test_short_training_reduces_the_loss(name: str) -> None:
    optim = compose_config([f"optim={name}"]).optim
    engine = llama_engine(tiny_llama(dtype=torch.float32), optim, kernel="auto", micro_batch_size=4)
    losses = []
    for t in range(30):
        engine.accumulate(TinyStream().batch(0, 4), update_at(t, 4))
        losses.append(float(engine.apply(optim.lr, update_at(t, 4)).loss))
    assert losses[-1] < losses[0] - 0.02


@pytest.mark.parametrize(
    ("name", "stored"),
    [("adamw", "AdamW"), ("accum_adamw", "AccumAdamW"), ("sgd", "Descent"), ("muon", "MatrixOptimizer")],
)
def test_optimizer_keeps_the_name_that_checkpoints_store(name, stored):
    model = tiny_llama()
    optimizer = build_optimizer(optim_config(name), model, kernel="auto")
    assert build_named_optimizer_state(optimizer, model)["name"] == stored
