"""Every engine and built-in optimizer gives the losses of one CPU process on one and on several GPUs."""

from collections.abc import Callable
from pathlib import Path

import pytest

from llama_c4.run.compose import compose_config
from tests.data.small_corpus import tokenizer
from tests.emulated_gpu.comparison import (
    CUSTOM,
    LLAMA,
    SIZES,
    TOLERANCES,
    Gpus,
    assert_exit,
    measure_difference,
    train_on_gpus,
)
from tests.end_to_end.training import micro_speedrun

pytestmark = pytest.mark.slow

SEPARATOR = tokenizer().eos_id
SPEEDRUN = [
    *(*micro_speedrun.SHAPE[1:], *SIZES, f"model.document_begin={SEPARATOR}", "model.segment_cap=16"),
    *("optim=speedrun", "training.batch_tokens=32", "training.micro_batch_size=1"),
]
WORKERS = [*LLAMA, "training.micro_batch_size=2"]
PACKED = [*WORKERS, "topology=packed4_awc"]
RULE = [*WORKERS, "topology=custom", "topology.local_steps=2"]
DES_LOC_PERIODS = [f"topology.rule.{name}_every=2" for name in ("params", "first", "second")]
FULL_BATCH = [*LLAMA, "trainer=full_batch", "data.fixed_tokens=128"]
BFLOAT16 = [*LLAMA, "runtime.precision=bfloat16", "model.init_std=0.02"]
GRAPH = ["runtime.cuda_graph=true", "training.total_updates=6", "training.epoch_updates=6"]

ON_ONE_AND_TWO = {
    "adamw": [*LLAMA, "training.micro_batch_size=3"],
    "accum_adamw": [*LLAMA, "optim=accum_adamw", "optim.window=2"],
    "muon": [*LLAMA, "optim=muon"],
    "normuon": [*LLAMA, "optim=normuon"],
    "anvil": [*LLAMA, "optim=anvil", "optim.engage_step=2"],
    "speedrun": SPEEDRUN,
    "sgd": [*LLAMA, "optim=sgd"],
    "heavy_ball": [*LLAMA, "optim=heavy_ball"],
    "nesterov": [*LLAMA, "optim=nesterov"],
    "sign": [*LLAMA, "optim=sign"],
    "packed awc": PACKED,
    "packed atc, muon": [*WORKERS, "topology=packed4_atc", "optim=muon"],
    "packed identity": [*WORKERS, "topology=packed4_identity"],
    "diloco": [*WORKERS, "topology=diloco", "topology.local_steps=2", "training.micro_batch_size=1"],
    "full batch": [*FULL_BATCH, "trainer.accumulator=int64"],
    "custom model": [*CUSTOM, "model._target_=tests.custom_models.Nano"],
    "bfloat16": [*BFLOAT16, "model.num_kv_heads=1", "runtime.loss=chunked"],
}
ON_ONE = {
    "modern recipe": [
        *LLAMA,
        "recipe=modern",
        "model.qk_norm=true",
        f"model.document_end={SEPARATOR}",
        "runtime.recompute=true",
    ],
    "rule": [*RULE, "topology.rule._target_=examples.rules.des_loc", *DES_LOC_PERIODS],
    "rule, custom optimizer": [
        *RULE,
        "topology.rule._target_=examples.rules.sparse_loco",
        "optim._target_=torch.optim.SGD",
    ],
    "graph": [*LLAMA, *GRAPH],
    "graph, muon": [*LLAMA, *GRAPH, "optim=muon"],
    "graph, kept gradient": [*LLAMA, *GRAPH, "optim._target_=tests.combinations.lab.KeepsGradient"],
    "graph, wrapper": [*LLAMA, *GRAPH, "optim._target_=tests.optim.classes.HidesAdamW", "run.accept_unscheduled=true"],
    "graph, tensor rate": [*LLAMA, *GRAPH, "optim._target_=tests.optim.classes.TensorRate"],
    "graph, closure": [*LLAMA, *GRAPH, "optim._target_=examples.sam.SAM"],
    "graph, packed": [
        *PACKED,
        *GRAPH,
        "training.micro_batch_size=1",
        "training.total_updates=8",
        "training.epoch_updates=8",
    ],
    "graph, full batch": [*FULL_BATCH, *GRAPH],
}
ON_FOUR = {"packed awc": PACKED}


def list_cases(runs, size, main_cases):
    """List a case per run. All but the main cases are in the release tier."""
    assert set(main_cases) <= runs.keys()
    cases = []
    for name, overrides in runs.items():
        marks = () if name in main_cases else pytest.mark.release
        cases.append(pytest.param(overrides, size, id=f"{name}-{size}", marks=marks))
    return cases


CASES = [
    *list_cases(ON_ONE_AND_TWO, 1, ["adamw", "bfloat16", "anvil", "speedrun", "nesterov", "custom model"]),
    *list_cases(ON_ONE_AND_TWO, 2, ["adamw", "bfloat16", "muon", "packed awc", "diloco", "full batch"]),
    *list_cases(ON_ONE, 1, ["modern recipe", "rule", "graph"]),
    *list_cases(ON_FOUR, 4, []),
]


@pytest.mark.parametrize(("overrides", "size"), CASES)
def test_losses_match_the_cpu(
    overrides: list[str], size: int, gpus: Gpus, toy: list[str], reference: Callable[..., Path], tmp_path: Path
) -> None:
    assert_exit(train_on_gpus(gpus(size), size, [*toy, *overrides]))
    tolerance = TOLERANCES[compose_config([*toy, *overrides]).runtime.precision]
    assert measure_difference(tmp_path / "run", reference(*overrides)) <= tolerance


# SOAP's first eigenbases come from singular matrices, so rounding errors change them, on a CPU too.
@pytest.mark.release
@pytest.mark.parametrize(
    ("optim", "package", "size", "tolerance"),
    [
        ("schedule_free", "schedulefree", 2, TOLERANCES["float32"]),
        ("soap", "heavyball", 1, 5e-3),
    ],
)
def test_losses_of_library_optimizers_match_the_cpu(
    optim: str,
    package: str,
    size: int,
    tolerance: float,
    gpus: Gpus,
    toy: list[str],
    reference: Callable[..., Path],
    tmp_path: Path,
) -> None:
    pytest.importorskip(package)
    overrides = [*LLAMA, f"optim={optim}"]
    assert_exit(train_on_gpus(gpus(size), size, [*toy, *overrides]))
    assert measure_difference(tmp_path / "run", reference(*overrides)) <= tolerance
