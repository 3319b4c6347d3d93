"""A run stops and resumes on GPUs, and its checkpoint moves between GPUs and the CPU."""

from collections.abc import Callable
from pathlib import Path

import pytest
from torch import nn

from llama_c4.run.compose import compose_config
from tests.command_line import quiet_environment
from tests.emulated_gpu.comparison import (
    CUSTOM,
    LLAMA,
    TOLERANCES,
    Gpus,
    assert_exit,
    measure_difference,
    train,
    train_on_cpu,
    train_on_gpus,
)
from tests.emulated_gpu.machine import EmulatedGpus
from tests.end_to_end.runs import StopAt, records
from tests.tiers import release_after_first_case
from tests.warm_start import Started

pytestmark = pytest.mark.slow

STOPPED = StopAt.exit_code
CLASSES = "optim._target_=tests.optim.classes"
ENGINES = {
    "sync, muon": [*LLAMA, "optim=muon"],
    "diloco": [
        *LLAMA,
        "topology=diloco",
        "topology.local_steps=2",
        "training.micro_batch_size=2",
        "runtime.sync_every=1",
    ],
    "full batch": [*LLAMA, "trainer=full_batch", "data.fixed_tokens=128", "trainer.accumulator=int64"],
    "wrapper": [*LLAMA, f"{CLASSES}.HidesAdamW", "optim.lr=0.01", "run.accept_unscheduled=true"],
    "tensor rate": [*LLAMA, f"{CLASSES}.TensorRate", "optim.lr=0.01"],
}


class Noisy(nn.Sequential):
    def __init__(self, vocab_size: int) -> None:
        super().__init__(nn.Embedding(vocab_size, 8), nn.Dropout(0.5), nn.Linear(8, vocab_size))


def count_updates(run: Path) -> int:
    return sum(row["kind"] == "train" for row in records(run))


@release_after_first_case
@pytest.mark.parametrize("engine", ENGINES)
def test_a_checkpoint_moves_from_the_cpu_to_two_gpus_and_back(
    engine: str, gpus: Gpus, toy: list[str], reference: Callable[..., Path], tmp_path: Path
) -> None:
    overrides, run = [*toy, *ENGINES[engine]], tmp_path / "run"
    assert train_on_cpu(overrides, stops=True) == STOPPED
    assert count_updates(run) == 1
    assert_exit(train_on_gpus(gpus(2), 2, overrides, stops=True), STOPPED)
    assert 1 < count_updates(run) < 4
    assert train_on_cpu(overrides) == 0
    assert measure_difference(run, reference(*ENGINES[engine])) <= TOLERANCES["float32"]


@pytest.mark.parametrize("size", [pytest.param(1, marks=pytest.mark.release), 2])
def test_a_resumed_run_with_dropout_matches_the_uninterrupted_run(
    size: int, gpus: Gpus, toy: list[str], tmp_path: Path
) -> None:
    """A GPU draws other random numbers than the CPU, so the reference is a GPU run."""
    overrides = [*toy, *CUSTOM, f"model._target_={__name__}.Noisy"]
    assert_exit(train_on_gpus(gpus(size), size, [*overrides, "run.name=uninterrupted"]))
    assert_exit(train_on_gpus(gpus(size), size, overrides, stops=True), STOPPED)
    assert 0 < count_updates(tmp_path / "run") < 4
    assert_exit(train_on_gpus(gpus(size), size, overrides))
    assert measure_difference(tmp_path / "run", tmp_path / "uninterrupted") <= TOLERANCES["float32"]


def train_with_auto_precision(
    server: EmulatedGpus, overrides: list[str], *architectures: int, stops: bool
) -> list[Started]:
    """Train with one rank per GPU architecture, such as 75 for a T4, and wait for all ranks."""
    config = compose_config([*overrides, *LLAMA, "runtime.device=cuda", "runtime.precision=auto"])
    ranks = []
    for variables, architecture in zip(server.build_rank_variables(len(architectures)), architectures, strict=True):
        environment = quiet_environment() | variables | {"EMULATED_GPU_SM": str(architecture)}
        ranks.append(server.start_function(train, config, stops, environment=environment))
    for rank in ranks:
        rank.wait()
    return ranks


@pytest.mark.emulated_gpu
def test_a_run_from_a_gpu_without_bfloat16_resumes_in_float32(
    emulated: EmulatedGpus, toy: list[str], reference: Callable[..., Path], tmp_path: Path
) -> None:
    assert_exit(train_with_auto_precision(emulated, toy, 75, stops=True), STOPPED)
    assert_exit(train_with_auto_precision(emulated, toy, 80, 75, stops=False))
    assert measure_difference(tmp_path / "run", reference(*LLAMA)) <= TOLERANCES["float32"]


@pytest.mark.emulated_gpu
def test_a_bfloat16_run_names_the_constraint_on_a_gpu_without_bfloat16(emulated: EmulatedGpus, toy: list[str]) -> None:
    assert_exit(train_with_auto_precision(emulated, toy, 80, stops=True), STOPPED)
    (rank,) = train_with_auto_precision(emulated, toy, 75, stops=False)
    assert rank.poll() != 0 and "hydra.launcher.constraint" in rank.output()[1]
