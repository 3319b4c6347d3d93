"""The matrix of agreements: it holds here, and a way that computes something else is found."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor

from llama_c4.commands.main import main
from llama_c4.config.schema import RunConfig
from llama_c4.model.accounting import CHUNK_ROWS
from llama_c4.parity import runner
from llama_c4.parity.cases import ALLOWED, GROUPS, ROWS
from llama_c4.parity.trace import Trace
from tests.end_to_end.conftest import SHAPE

SMALL = [*SHAPE, "runtime.device=cpu", "runtime.threads=1"]


def verdicts(told: str) -> dict[str, str]:
    """What a row compares → its last word."""
    return {line[:26].strip(): line.split()[-1] for line in told.splitlines()[1:]}


@pytest.mark.parametrize("precision", ["float64", "float32"])
def test_all_ways_to_compute_a_run_agree(precision: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["parity", *SMALL, f"runtime.precision={precision}", "--skip", "compiled"]) == 0
    found = verdicts(capsys.readouterr().out)
    always = ("attention=auto", "attention=math", "loss=chunked", "optimizer_kernel=fused", "3 micro-steps")
    assert {found[name] for name in (*always, "2 packed workers")} == {"yes"}
    assert found["precision=bfloat16"] == "information"


@pytest.mark.parametrize("factor", [1.001, float("nan")])
def test_a_kernel_that_is_wrong_is_found_and_hides_no_other(
    factor: float, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fused = torch.nn.functional.scaled_dot_product_attention

    def wrong(q: Tensor, k: Tensor, v: Tensor, **options: Any) -> Tensor:
        return fused(q, k, factor * v, **options)

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", wrong)
    left_out = [word for group in ("compiled", "transformers", "packed", "bfloat16") for word in ("--skip", group)]
    assert main(["parity", *SMALL, *left_out]) == 1
    told = capsys.readouterr().out.splitlines()
    wrong = [line[:26].strip() for line in told if " NO" in line]
    assert wrong == ["attention=auto", "attention=math"] and verdicts("\n".join(told))["loss=chunked"] == "yes"


def test_the_loss_that_trains_on_a_gpu_gets_whole_slices_and_a_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[tuple[str, int, int]] = []

    def note(config: RunConfig, **_: object) -> Trace:
        if (config.runtime.loss, config.runtime.compile) == ("chunked", True):
            rows = config.training.micro_batch_size * config.model.context_length
            seen.append((config.runtime.precision, *divmod(rows, CHUNK_ROWS["cuda"])))
        return Trace("float32", torch.ones(1, 1), torch.ones(1), torch.zeros(1), torch.ones(1), (1,))

    monkeypatch.setattr(runner, "trace_losses", note)
    assert main(["parity", "model=20m", "--skip", "transformers"]) == 0
    assert [precision for precision, whole, rest in seen if whole >= 2 and rest] == ["float32", "bfloat16"]


def test_settings_that_its_rows_decide_are_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["parity", "runtime.loss=chunked", "training.batch_tokens=64"]) == 2
    assert "2 faults" in (told := capsys.readouterr().err) and "runtime.loss=chunked: parity takes model" in told


ONLY_COMPILED = [f"--skip={group}" for group in GROUPS if group != "compiled"]


def test_a_broken_compiler_fails_with_its_reason(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path
) -> None:
    def fail(*operands: Tensor) -> Tensor:
        raise torch._dynamo.exc.TorchDynamoException("no-such-compiler")

    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr(torch, "compile", lambda function, **_: fail)
    assert main(["parity", *SMALL, *ONLY_COMPILED]) == 1
    output = capsys.readouterr().out
    assert output.count("no-such-compiler") == 3 and f"0 passed, 3 failed, {len(ROWS) - 3} skipped" in output


def test_a_small_wrong_tensor_is_not_hidden_by_the_others() -> None:
    ones = torch.ones(1_000_320)
    reference = Trace("bfloat16", torch.ones(1, 1), ones, 0 * ones, ones, (320, 1_000_000))
    wrong = replace(reference, gradient=torch.cat((torch.zeros(320), ones[320:])))
    _, whole, tensor, _ = wrong.differences(reference)
    assert whole < ALLOWED["bfloat16"][1] and tensor == 1 > ALLOWED["bfloat16"][2]


def test_a_gpu_compares_compiled_with_eager_at_the_size_of_training(monkeypatch: pytest.MonkeyPatch) -> None:
    seen = []

    def note(config: RunConfig, **_: object) -> Trace:
        seen.append((config.model.hidden_size, config.training.micro_batch_size, config.runtime.compile))
        return Trace("float32", torch.ones(1, 1), torch.ones(1), torch.zeros(1), torch.ones(1), (1,))

    monkeypatch.setattr(runner, "trace_losses", note)
    monkeypatch.setattr(runner, "kind_of_device", lambda choice: torch.device("cuda"))
    assert main(["parity", "runtime.device=cpu", *ONLY_COMPILED]) == 0
    assert {(320, 128, True), (320, 128, False)} <= set(seen)
