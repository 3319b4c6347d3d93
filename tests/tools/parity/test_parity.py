"""Parity checks pass on this machine and detect wrong implementations."""

from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor

from llama_c4.commands.main import main
from llama_c4.config.schema import RunConfig
from llama_c4.model.ops.tiling import CHUNK_ROWS
from llama_c4.tools.parity import runner
from llama_c4.tools.parity.cases import CASE_GROUPS, CASES, TOLERANCES
from llama_c4.tools.parity.runner import Trace
from tests.micro_run import SHAPE

SMALL = [*SHAPE, "runtime.device=cpu", "runtime.threads=1"]


def verdicts(output: str) -> dict[str, str]:
    """Map each case's label to the last word of its row."""
    return {line[:26].strip(): line.split()[-1] for line in output.splitlines()[1:]}


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["float64", "float32"])
def test_all_implementations_agree(precision: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["parity", *SMALL, f"runtime.precision={precision}", "--skip", "compiled"]) == 0
    verdict_by_case = verdicts(capsys.readouterr().out)
    always = ("attention=auto", "attention=math", "loss=chunked", "optimizer_kernel=fused", "3 micro-steps")
    assert {verdict_by_case[name] for name in (*always, "2 packed workers")} == {"yes"}
    assert verdict_by_case["precision=bfloat16"] == "checked"  # "not checked"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["AttentionDropout", "FrozenEmbedding"])
def test_subclass_agrees_with_its_modules(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    skip_args = [f"--skip={group}" for group in ("compiled", "attention", "optimizer", "float32", "bfloat16")]
    assert main(["parity", *SMALL, f"model._target_=tests.llama_variants.{name}", *skip_args]) == 0
    verdict_by_case = verdicts(capsys.readouterr().out)
    assert {verdict_by_case[label] for label in ("subclass", "subclass, recompute", "3 micro-steps")} == {"yes"}


@pytest.mark.slow
def test_wrong_shortcut_of_a_subclass_fails(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(runner, "check_shortcuts", lambda config, runtime: runtime)
    monkeypatch.setattr("llama_c4.model.fused_llama.is_builtin_attention", lambda attend: True)
    skip_args = [f"--skip={group}" for group in CASE_GROUPS if group != "subclass"]
    assert main(["parity", *SMALL, "model._target_=tests.llama_variants.DifferentialAttention", *skip_args]) == 1
    assert verdicts(capsys.readouterr().out)["subclass"] == "NO"


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1.001, float("nan")])
def test_wrong_kernel_fails_only_its_own_cases(
    factor: float, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fused = torch.nn.functional.scaled_dot_product_attention

    def wrong(q: Tensor, k: Tensor, v: Tensor, **options: Any) -> Tensor:
        return fused(q, k, factor * v, **options)

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", wrong)
    # With blocked attention, the float32 case does not call that kernel.
    monkeypatch.setattr("llama_c4.model.ops.attention.prefers_blocked_attention", lambda: True)
    skip_args = [arg for group in ("compiled", "transformers", "packed", "bfloat16") for arg in ("--skip", group)]
    assert main(["parity", *SMALL, *skip_args]) == 1
    output = capsys.readouterr().out.splitlines()
    wrong = [line[:26].strip() for line in output if " NO" in line]
    assert wrong == ["attention=auto", "attention=math"] and verdicts("\n".join(output))["loss=chunked"] == "yes"


@pytest.mark.slow
def test_compiled_loss_case_has_full_chunks_and_a_remainder(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[tuple[str, int, int]] = []

    def record(config: RunConfig, **_: object) -> Trace:
        if (config.runtime.loss, config.runtime.compile) == ("chunked", True):
            rows = config.training.micro_batch_size * config.model.context_length
            calls.append((config.runtime.precision, *divmod(rows, CHUNK_ROWS["cuda"])))
        return Trace("float32", torch.ones(1, 1), torch.ones(1), torch.zeros(1), torch.ones(1), (1,))

    monkeypatch.setattr(runner, "trace_losses", record)
    assert main(["parity", "model=20m", "--skip", "transformers"]) == 0
    assert [precision for precision, whole, rest in calls if whole >= 2 and rest] == ["float32", "bfloat16"]


@pytest.mark.slow
@pytest.mark.parametrize("group", ["flex", "attention", "loss"])
def test_flex_attention_is_skipped_alone_or_with_all_attention(group, monkeypatch, capsys) -> None:
    monkeypatch.setattr(runner, "trace_losses", lambda config, **_: None)
    monkeypatch.setattr(runner, "_compare", lambda case, tracer: (case.label, "passed"))
    assert main(["parity", "--skip", group]) == 0
    output = capsys.readouterr().out
    assert ("attention=flex" in output) == (group == "loss")
    assert ("attention=math" in output) == (group != "attention")


def test_unsupported_overrides_are_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["parity", "runtime.loss=chunked", "training.batch_tokens=64"]) == 2
    output = capsys.readouterr().err
    assert "runtime.loss=chunked: " in output and "training.batch_tokens=64: " in output
    assert "runtime.device=" in output  # one of the accepted keys


ONLY_COMPILED = [f"--skip={group}" for group in CASE_GROUPS if group != "compiled"]


@pytest.mark.slow
def test_a_broken_compiler_fails_with_its_reason(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path
) -> None:
    def fail(*operands: Tensor) -> Tensor:
        raise torch._dynamo.exc.TorchDynamoException("no-such-compiler")

    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr(torch, "compile", lambda function, **_: fail)
    assert main(["parity", *SMALL, *ONLY_COMPILED]) == 1
    output = capsys.readouterr().out
    num_cases = sum(case.kind != "subclass" for case in CASES)
    assert output.count("no-such-compiler") == 3
    assert f"0 passed, 3 failed, {num_cases - 3} skipped" in output


@pytest.mark.slow
def test_a_case_that_runs_out_of_memory_is_skipped(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(*arguments: object) -> Trace:
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(runner._CaseTracer, "trace_variant", fail)
    assert main(["parity", *SMALL, *ONLY_COMPILED]) == 0
    output = capsys.readouterr().out
    assert "too little free memory" in output and "0 passed, 0 failed" in output


@pytest.mark.slow
def test_amplified_rounding_of_the_weights_fails_only_other_implementations_of_the_update(monkeypatch, capsys):
    monkeypatch.setattr(Trace, "compute_differences", lambda *_: (3e-7, 2e-6, 4e-6, 2e-3))
    checked_groups = ("loss", "optimizer", "packed")
    skip_args = [arg for group in CASE_GROUPS if group not in checked_groups for arg in ("--skip", group)]
    assert main(["parity", *SMALL, *skip_args]) == 1
    rows = verdicts(capsys.readouterr().out)
    assert (rows["loss=chunked"], rows["optimizer_kernel=fused"], rows["2 packed workers"]) == ("yes", "NO", "NO")


@pytest.mark.slow
def test_wrong_beta_in_the_default_kernel_of_muon_fails(monkeypatch, capsys):
    """Muon rejects `optimizer_kernel=fused`, but `auto` uses fused AdamW for the parameters that are not matrices."""
    args = ["parity", *SMALL, "optim=muon", *(f"--skip={group}" for group in CASE_GROUPS if group != "optimizer")]
    assert main(args) == 0
    assert verdicts(capsys.readouterr().out)["optimizer_kernel=auto"] == "yes"

    fused_adamw = torch._fused_adamw_

    def wrong(*tensors, **options):
        return fused_adamw(*tensors, **options | {"beta2": 0.999})

    monkeypatch.setattr(torch, "_fused_adamw_", wrong)
    assert main(args) == 1
    rows = verdicts(capsys.readouterr().out)
    assert (rows["optimizer_kernel=auto"], rows["optimizer_kernel=foreach"]) == ("NO", "yes")


def select_groups(*groups):
    return [f"--skip={group}" for group in CASE_GROUPS if group not in groups]


@pytest.mark.slow
def test_a_custom_optimizer_may_amplify_rounding_except_in_implementations_of_the_update(monkeypatch, capsys):
    args = ["parity", *SMALL, "optim._target_=torch.optim.AdamW", *select_groups("loss", "optimizer")]
    monkeypatch.setattr(Trace, "compute_differences", lambda *_: (3e-7, 4e-7, 4e-6, 0.4))
    assert main(args) == 1
    rows = verdicts(capsys.readouterr().out)
    assert (rows["loss=chunked"], rows["optimizer_kernel=auto"]) == ("yes", "NO")

    monkeypatch.setattr(Trace, "compute_differences", lambda *_: (3e-7, 1e-2, 1e-2, 0.4))
    assert main(args) == 1
    assert verdicts(capsys.readouterr().out)["loss=chunked"] == "NO"


@pytest.mark.slow
def test_muon_in_bfloat16_passes_unless_a_kernel_lacks_the_weight_decay(monkeypatch, capsys):
    muon = ["optim=muon", "optim.orthogonalize_in=bfloat16", "runtime.device=cpu", "runtime.threads=1"]
    args = ["parity", *muon, *select_groups("optimizer")]
    assert main(args) == 0
    assert verdicts(capsys.readouterr().out)["optimizer_kernel=auto"] == "yes"

    fused_adamw = torch._fused_adamw_

    def without_decay(*tensors, **options):
        return fused_adamw(*tensors, **options | {"weight_decay": 0.0})

    monkeypatch.setattr(torch, "_fused_adamw_", without_decay)
    assert main(args) == 1
    assert verdicts(capsys.readouterr().out)["optimizer_kernel=auto"] == "NO"


@pytest.mark.slow
def test_attention_whose_gradient_is_wrong_only_in_the_second_update_fails(monkeypatch, capsys):
    fused = torch.nn.functional.scaled_dot_product_attention
    calls = []

    def wrong(*tensors, **options):
        output = fused(*tensors, **options)
        calls.append(output)
        if len(calls) % 2 == 0:  # the model has one layer
            output.register_hook(torch.neg)
        return output

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", wrong)
    assert main(["parity", *SMALL, *select_groups("attention")]) == 1
    assert verdicts(capsys.readouterr().out)["attention=math"] == "NO"


@pytest.mark.release
@pytest.mark.parametrize("name", ["soap", "schedule_free", "muon", "normuon", "sign", "sgd", "nesterov"])
def test_shipped_optimizers_pass(name):
    if name in ("soap", "schedule_free"):
        pytest.importorskip("heavyball" if name == "soap" else "schedulefree")
    assert main(["parity", *SMALL, f"optim={name}", "--skip=compiled", "--skip=flex"]) == 0


def test_a_small_wrong_tensor_is_not_hidden_by_the_others() -> None:
    ones = torch.ones(1_000_320)
    reference = Trace("bfloat16", torch.ones(1, 1), ones, 0 * ones, ones, (320, 1_000_000))
    wrong = replace(reference, gradient=torch.cat((torch.zeros(320), ones[320:])))
    _, whole, tensor, _ = wrong.compute_differences(reference)
    assert whole < TOLERANCES["bfloat16"][1] and tensor == 1 > TOLERANCES["bfloat16"][2]


@pytest.mark.slow
def test_gpu_compares_compiled_with_eager_at_full_size(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []

    def record(config: RunConfig, **_: object) -> Trace:
        calls.append((config.model.hidden_size, config.training.micro_batch_size, config.runtime.compile))
        return Trace("float32", torch.ones(1, 1), torch.ones(1), torch.zeros(1), torch.ones(1), (1,))

    monkeypatch.setattr(runner, "trace_losses", record)
    monkeypatch.setattr(runner, "resolve_device_type", lambda choice: torch.device("cuda"))
    monkeypatch.setattr("llama_c4.run.checks.memory_fit.read_total_memory", lambda device: 2**40)
    assert main(["parity", "runtime.device=cpu", *ONLY_COMPILED]) == 0
    assert {(320, 128, True), (320, 128, False)} <= set(calls)
