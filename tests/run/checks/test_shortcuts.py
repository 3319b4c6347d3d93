"""Changes that the conditions of a shortcut do not recognize are found by comparing results."""

from dataclasses import replace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import llama_c4
from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import ConfigError
from llama_c4.model.llama import Llama
from llama_c4.run.build import build_run_model
from llama_c4.run.checks import memory_fit
from llama_c4.run.checks.estimate import estimate_run_memory
from llama_c4.run.checks.model import check_custom_model
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from tests import llama_variants
from tests.custom_models import TOY
from tests.micro_run import SHAPE
from tests.tiers import release_after_first_case

MASKS = ["model.context_length=256", "training.batch_tokens=256"]


class PatchesCall(Llama):
    """Changes a block in a way that the fast path does not look for. The change starts without an effect."""

    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        ffn = self.layers[0].ffn
        nn.init.zeros_(ffn.w_up.weight)
        nn.init.zeros_(ffn.w_down.weight)
        ffn._call_impl = lambda x: 3 * ffn.forward(x)


class ChangesOnlyLosses(Llama):
    def hidden_by_subsequence(self, tokens, hidden):
        return 2 * hidden(tokens)


class ResetsInCast(Llama):
    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        self.rotary.table.fill_(0.5)

    def _apply(self, fn, recurse=True):
        self.rotary.reset_table()
        return super()._apply(fn, recurse)


class CountsCalls(Llama):
    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        self.register_buffer("calls", torch.tensor(0))
        self.layers[0].register_forward_pre_hook(self.count)

    def count(self, module, inputs):
        self.calls += self.training


class CountsInFloat(CountsCalls):
    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        del self.calls
        self.calls = 0.0


class OwnsGenerator(Llama):
    """Drops a layer so rarely that no loss of the check shows it."""

    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        self.generator = torch.Generator().manual_seed(0)
        self.layers[0].ffn.register_forward_pre_hook(self.drop)

    def drop(self, module, inputs):
        return inputs[0] * (torch.rand((), generator=self.generator) > 1e-6)


class NeedsCastAndFullLength(Llama):
    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        self.register_buffer("positions", torch.from_numpy(np.eye(config.context_length, config.hidden_size)))

    def hidden(self, tokens):
        return super().hidden(tokens) + self.positions


class ClampsGradient(Llama):
    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        self.norm.weight.register_hook(lambda gradient: gradient.clamp(-0.01, 0.01))


class IgnoresSeed(Llama):
    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        self.norm.weight.data = torch.from_numpy(np.random.default_rng().random(config.hidden_size))


class CallsLayersDirectly(Llama):
    def hidden(self, tokens):
        x = self.embedding(tokens)
        for layer in self.layers:
            x = layer(x, self.rotary(tokens.shape[-1]))
        return self.norm(x)


def compose(cls, *overrides):
    target = f"model._target_={cls.__module__}.{cls.__name__}"
    return compose_config([*SHAPE, *TOY, "model.num_layers=2", "runtime.loss=chunked", target, *overrides])


def check(config):
    """Return the checked runtime and the warnings."""
    runtime = build_runtime(config.runtime)
    checked = check_custom_model(config, runtime)
    return checked, checked.notes[len(runtime.notes) :]


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    [
        ["runtime.recompute=true", "runtime.precision=bfloat16"],
        ["recipe=modern", "runtime.precision=float64"],
        [*MASKS, "model.document_end=2", "model.window_blocks=[1,2]", "model.segment_cap=200"],
    ],
    ids=str,
)
def test_unchanged_subclass_keeps_every_shortcut(overrides):
    config = compose(llama_variants.Unchanged, *overrides)
    runtime, warnings = check(config)
    assert warnings == ()
    assert build_run_model(config, runtime).module.can_use_fast_path()


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize(
    ("cls", "shortcut", "expected"),
    [
        (PatchesCall, "fast_path", "fast path"),
        (ChangesOnlyLosses, "fused_head", "runtime.loss"),
        (ResetsInCast, "cast", "cast"),
        (OwnsGenerator, "recompute", "value of generator"),
        (CountsCalls, "recompute", "value of calls"),
        (CountsInFloat, "recompute", "value of calls"),
        (llama_variants.ValueResidual, "recompute", "runtime.recompute=true"),
    ],
)
def test_only_the_wrong_shortcut_is_turned_off(cls, shortcut, expected):
    runtime, warnings = check(compose(cls, "runtime.recompute=true"))
    assert runtime.disabled_shortcuts == {shortcut}
    assert expected in warnings[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cls", "expected"), [(llama_variants.RunningMean, {"recompute"}), (llama_variants.ALiBi, set())]
)
def test_compiled_run_does_not_recompute_with_updated_buffers(cls, expected):
    config = compose(cls, "runtime.recompute=true")
    runtime = replace(build_runtime(config.runtime), compile_mode="default")
    assert check_custom_model(config, runtime).disabled_shortcuts == expected


@pytest.mark.cuda
@pytest.mark.parametrize(
    ("cls", "expected"),
    [
        (llama_variants.PartialRoPE, set()),
        (llama_variants.RunningMean, set()),
        (llama_variants.GatedAttention, set()),
        (ResetsInCast, {"cast"}),
    ],
)
def test_gpu_run_keeps_the_correct_shortcuts(cls, expected):
    gpu = ["runtime.device=cuda", "runtime.precision=bfloat16", "runtime.compile=false"]
    runtime, _ = check(compose(cls, *gpu, "runtime.recompute=true"))
    assert runtime.disabled_shortcuts == expected


@pytest.mark.slow
def test_debug_run_does_not_use_unchecked_activation_checkpointing():
    config = compose(llama_variants.ValueResidual, "runtime.recompute=true", "run.debug=true")
    runtime, (warning,) = check(config)
    assert "run.debug=true" in warning
    assert not build_run_model(config, runtime).module.recompute


@pytest.mark.slow
def test_model_that_needs_the_cast_and_its_full_length_passes():
    runtime, warnings = check(compose(NeedsCastAndFullLength, "model.context_length=32", "model.document_end=2"))
    assert warnings == ()
    assert not runtime.disabled_shortcuts


@pytest.mark.slow
def test_model_that_cannot_be_compared_uses_its_modules():
    runtime, warnings = check(compose(IgnoresSeed))
    assert "fast_path" in runtime.disabled_shortcuts
    assert "same seed" in warnings[0]


@pytest.mark.slow
def test_gradient_that_depends_on_the_scale_of_the_loss_is_reported():
    runtime, (warning,) = check(compose(ClampsGradient))
    assert "norm.weight" in warning
    assert not runtime.disabled_shortcuts


@pytest.mark.slow
@pytest.mark.parametrize("override", ["model.document_end=2", "model.window_blocks=[1]", "runtime.recompute=true"])
def test_ignored_setting_is_reported(override):
    _, (warning,) = check(compose(CallsLayersDirectly, *MASKS, override))
    assert f"{override} has no effect" in warning


def test_run_that_fits_only_with_a_wrong_shortcut_is_rejected(monkeypatch):
    config = compose(llama_variants.ValueResidual, "runtime.recompute=true", *MASKS)
    plain_bytes = estimate_run_memory(apply_settings(config, {"runtime.recompute": False}), "cpu")
    monkeypatch.setattr(memory_fit, "read_total_memory", lambda device: plain_bytes - 1)
    with pytest.raises(ConfigError, match=r"^runtime\.recompute=true") as error:
        check(config)
    assert str(error.value).count("runtime.recompute") == 1  # it is not suggested as the fix


@pytest.mark.slow
def test_training_and_loading_avoid_the_wrong_shortcut(micro_cache, tmp_path):
    common = [f"data.cache_dir={micro_cache}", f"run.output_dir={tmp_path}"]
    loaded = llama_c4.load(llama_c4.train(compose(ChangesOnlyLosses, *common)))
    expected = llama_c4.load(llama_c4.train(compose(llama_variants.Unchanged, *common)))
    tokens = torch.arange(32).view(2, 16)
    expected_loss = F.cross_entropy(expected.model(tokens).flatten(0, 1), tokens.flatten(), reduction="sum")
    torch.testing.assert_close(loaded.language_model.loss_sum(tokens, tokens), expected_loss, rtol=1e-5, atol=0)
