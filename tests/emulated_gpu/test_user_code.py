"""What users bring to a GPU run: extra state, TF32 settings, their own `srun` options and another torch version."""

import json
import os
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch
from torch import Tensor, nn
from torch.nn.attention.flex_attention import flex_attention

import llama_c4
from llama_c4.model.custom import build_custom_model
from llama_c4.run.build import build_run_model
from llama_c4.run.checks.flops import count_flops
from llama_c4.runtime.device_and_precision import build_runtime
from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.custom_models import TOY
from tests.emulated_gpu.controls import get_variable
from tests.emulated_gpu.machine import EmulatedGpus
from tests.end_to_end.runs import records
from tests.hidden_names import hide
from tests.micro_run import micro_overrides
from tests.tiers import release_after_first_case

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.slow]

GPU = ["runtime.device=cuda", "runtime.compile=false"]
CUSTOM = [f"model._target_={__name__}.RunningMean", *TOY]


class RunningMean(nn.Module):
    """A bigram model whose extra state is a tensor on its device, either bare or in a dict with a CPU tensor."""

    def __init__(self, vocab_size: int, is_bare: bool = False) -> None:
        super().__init__()
        self.table, self.is_bare = nn.Embedding(vocab_size, vocab_size), is_bare
        self.register_buffer("mean", torch.zeros(vocab_size), persistent=False)
        self.count = torch.zeros(())

    def get_extra_state(self) -> Any:
        return self.mean if self.is_bare else {"mean": self.mean, "count": self.count}

    def set_extra_state(self, state: Any) -> None:
        self.mean, self.count = (state, self.count) if self.is_bare else (state["mean"], state["count"])
        assert self.count.is_cpu

    def forward(self, tokens: Tensor) -> Tensor:
        logits = self.table(tokens) - self.mean
        if self.training:
            self.mean = self.mean.lerp(logits.detach().mean((0, 1)), 0.5)
        return logits


def read_losses(run_dir: Path) -> list[float]:
    losses = [row["loss"] for row in records(run_dir) if "loss" in row]
    assert len(losses) > 3
    return losses


@pytest.mark.release
def test_extra_state_of_rank_zero_arrives_on_each_ranks_own_gpu(
    emulated: EmulatedGpus, micro_cache: Path, tmp_path: Path
) -> None:
    command = ["train.py", *CUSTOM, f"data.cache_dir={micro_cache}", f"run.output_dir={tmp_path}"]
    for name, overrides in (("cpu", []), ("gpu", GPU)):
        for rank in emulated.start_ranks(
            [*command, *overrides, f"run.name={name}"], 2, environment=quiet_environment()
        ):
            assert rank.wait() == 0, rank.output()
    assert read_losses(tmp_path / "gpu") == pytest.approx(read_losses(tmp_path / "cpu"), rel=1e-6)


def reload_bare_extra_state() -> list[str]:
    config: Any = llama_c4.compose(*CUSTOM, "+model.is_bare=true").model
    model = build_custom_model(config, seed=0, device=torch.device("cuda"), dtype=torch.float32)
    state, devices = {name: tensor.cpu() for name, tensor in model.state_dict().items()}, []  # as from a checkpoint
    for initial_value in (model.module.mean, None):
        model.module.mean = initial_value
        model.load_state_dict(state)
        devices.append(str(model.module.mean.device))
    return devices


def test_a_bare_tensor_of_extra_state_returns_to_the_gpu(emulated: EmulatedGpus) -> None:
    assert emulated.call(reload_bare_extra_state) == ["cuda:0", "cuda:0"]


class Attending(nn.Module):
    """One attention over the embeddings, through FlexAttention or SDPA."""

    def __init__(self, vocab_size: int, uses_flex: bool) -> None:
        super().__init__()
        self.table = nn.Embedding(vocab_size, vocab_size)
        self.attend = flex_attention if uses_flex else nn.functional.scaled_dot_product_attention

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.table(tokens).unsqueeze(1)  # [B, 1, T, V]
        return self.attend(x, x, x).squeeze(1)


def count_attention_flops(uses_flex: bool) -> tuple[int | None, str | None]:
    shape = ["model.vocab_size=64", "model.context_length=16", f"model.uses_flex={uses_flex}"]
    config = llama_c4.compose(f"model._target_={__name__}.Attending", *TOY, *GPU, *shape)
    runtime = build_runtime(config.runtime)
    runtime = count_flops(config, runtime, build_run_model(config, runtime))
    return runtime.counted_flops, runtime.flops_caveat


@pytest.mark.parametrize("uses_flex", [False, True])
def test_attention_counts_no_recomputed_scores(emulated: EmulatedGpus, uses_flex: bool) -> None:
    assert tuple(emulated.call(count_attention_flops, uses_flex)) == (12 * 16 * 64, None)


def test_tasks_with_one_visible_gpu_each_get_one_warning(
    emulated: EmulatedGpus, micro_cache: Path, tmp_path: Path
) -> None:
    command = ["train.py", *micro_overrides(micro_cache, tmp_path), *GPU]
    command += ["training.total_tokens=128", "training.epoch_tokens=128", "lr_schedule.warmup_steps=0"]
    ranks = [
        emulated.start(
            command, cwd=ROOT, environment=quiet_environment() | variables | {"CUDA_VISIBLE_DEVICES": str(rank)}
        )
        for rank, variables in enumerate(emulated.build_rank_variables(2))
    ]
    assert [rank.wait() for rank in ranks] == [0, 0], [rank.output() for rank in ranks]
    assert ["".join(rank.output()).count("--gpu-bind=none") for rank in ranks] == [1, 0]


def train_toy(cache: Path, runs: Path, *overrides: str) -> list[float]:
    budget = ["training.total_tokens=640", "training.epoch_tokens=640", "logging.log_every=1"]
    llama_c4.train(llama_c4.compose(*micro_overrides(cache, runs), *budget, *overrides))
    return read_losses(runs / "micro")


class CountWaits:
    """Changes options and keeps a tensor on the GPU, which the run checks, and notes the host's waits so far."""

    counts: ClassVar[list[int]] = []

    def on_before_optimizer_step(self, run: Any) -> None:
        self.norm = next(run.model.parameters()).grad.norm()
        for group in run.optimizer.param_groups:
            group["lr"] = group["lr"] * self.norm.clamp(max=1)
            group["weight_decay"] = 1 / run.step
        self.counts.append(get_variable("waits").value)


def count_waits_with_callback(cache: Path, runs: Path) -> list[int]:
    budget = ["training.total_tokens=768", "training.epoch_tokens=768", "logging.log_every=100", "logging.progress=off"]
    callback = f"+callbacks.c={{_target_:{__name__}.CountWaits,affects_training:true}}"
    llama_c4.train(llama_c4.compose(*micro_overrides(cache, runs), *budget, *GPU, callback))
    return CountWaits.counts


def test_the_checks_of_a_callback_do_not_wait_for_the_gpu(
    emulated: EmulatedGpus, micro_cache: Path, tmp_path: Path
) -> None:
    _, *later_counts = emulated.call(count_waits_with_callback, micro_cache, tmp_path)
    assert len(later_counts) == 5 and len(set(later_counts)) == 1


def measure_dynamics_with_tf32(cache: Path, runs: Path) -> str:
    torch.backends.cuda.matmul.fp32_precision = "tf32"
    train_toy(cache, runs, *GPU, "dynamics=basic", "evaluation.forward_tolerance=0.02")
    return str(torch.backends.cuda.matmul.fp32_precision)


def test_measurements_keep_the_tf32_setting_of_the_caller(
    emulated: EmulatedGpus, micro_cache: Path, tmp_path: Path
) -> None:
    assert emulated.call(measure_dynamics_with_tf32, micro_cache, tmp_path) == "tf32"
    assert {"dynamics_time", "forward_agreement"} <= {row["kind"] for row in records(tmp_path / "micro")}


def train_with_and_without_tf32(cache: Path, runs: Path) -> None:
    for precision, matmul_precision in (("float32", "highest"), ("float32", "high"), ("bfloat16", "high")):
        torch.set_float32_matmul_precision(matmul_precision)
        overrides = [*micro_overrides(cache, runs), *GPU, "training.total_tokens=64", "training.epoch_tokens=32"]
        overrides += [f"runtime.precision={precision}", f"run.name={precision}-{matmul_precision}"]
        llama_c4.train(llama_c4.compose(*overrides))


def test_tf32_is_recorded_and_noted_in_float32(emulated: EmulatedGpus, micro_cache: Path, tmp_path: Path) -> None:
    emulated.call(train_with_and_without_tf32, micro_cache, tmp_path)
    runs = [tmp_path / name for name in ("float32-highest", "float32-high", "bfloat16-high")]
    assert [json.loads((run / "environment.json").read_text())["allow_tf32"] for run in runs] == [False, True, True]
    assert ["may use TF32" in (run / "run.log").read_text() for run in runs] == [False, True, False]
    assert read_losses(runs[0]) != read_losses(runs[1])


def train_with_hidden_names(cache: Path, runs: Path, names: list[str]) -> int:
    with hide(torch if hasattr(torch, names[0]) else Tensor, *names):
        train_toy(cache, runs, *GPU, "runtime.cuda_graph=true")
    return 0


@release_after_first_case
@pytest.mark.parametrize("names", [["_foreach_norm", "_foreach_copy_"], ["_post_accumulate_grad_hooks"]])
def test_gpu_run_without_private_names_matches_the_cpu(
    names: list[str], emulated: EmulatedGpus, micro_cache: Path, tmp_path: Path
) -> None:
    process = emulated.start_function(train_with_hidden_names, micro_cache, tmp_path, names, environment=os.environ)
    assert process.wait() == 0, process.output()
    assert [process.output()[1].count(f"private name {name},") for name in names] == [1] * len(names)
    assert read_losses(tmp_path / "micro") == pytest.approx(train_toy(micro_cache, tmp_path / "cpu"), rel=1e-6)
