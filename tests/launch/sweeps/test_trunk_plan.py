"""The plan of which WSD runs start from a shorter run's trunk."""

import dataclasses
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.composition.sweep_axes import expand_sweep, prepend_sweep_axes
from llama_c4.config.conf_files import group_choices
from llama_c4.config.schema import RunConfig
from llama_c4.launch.job_order import JobRef, split_into_waves
from llama_c4.launch.sweeps.trunk_plan import plan_trunks
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.run.checks.disk_space import estimate_disk_bytes
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from llama_c4.run.trunk_rules import describe_trunk


def compose_wsd(folder: Path, budget: float, *extra: str) -> RunConfig:
    wsd = ["model=20m", "lr_schedule=wsd", f"run.output_dir={folder}"]
    return compose_config([*wsd, f"training.tokens_per_parameter={budget}", *extra])


def list_sweep_configs(name: str, folder: Path) -> list[RunConfig]:
    """Compose a sweep's first job and apply each job's swept values to it, which is faster than composing all."""
    jobs = expand_sweep(prepend_sweep_axes([f"sweep={name}", f"run.output_dir={folder}"]))
    first: Any = compose_config(jobs[0])
    configs = []
    for job in jobs:
        values = dict(override.lstrip("+").split("=") for override in job)
        swept = {key: float(values.pop(f"optim.{key}")) for key in ("lr", "beta1", "beta2")}
        runtime = dataclasses.replace(first.runtime, seed=int(values.pop("runtime.seed")))
        assert values.keys() == {"sweep", "run.output_dir"}
        configs.append(dataclasses.replace(first, optim=dataclasses.replace(first.optim, **swept), runtime=runtime))
    assert configs[-1] == compose_config(jobs[-1])
    return configs


@pytest.mark.slow
def test_the_published_wsd_sweeps_plan_at_most_half_of_their_tokens(tmp_path: Path) -> None:
    names = [name for name in group_choices()["sweep"] if name.startswith("wsd_")]
    plan = plan_trunks([config for name in names for config in list_sweep_configs(name, tmp_path)])
    # Only the 90 + 108 runs with 20 tokens per parameter start from scratch.
    assert (len(names), plan.num_runs, len(plan.sources), plan.reasons) == (10, 594, 594 - 198, {})
    # In tokens per parameter: 8,964 + 10,512 of 18,360 + 20,880.
    assert plan.trained_targets / plan.total_targets == pytest.approx(19_476 / 39_240, abs=2e-4)
    assert plan.trained_targets <= plan.total_targets / 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "extra",
    [
        [],
        ["training.epoch_boundary=whole_updates", "lr_schedule.decay_fraction=0.25"],
        ["lr_schedule.decay_fraction=1"],
        ["lr_schedule.decay_fraction=0"],
        ["lr_schedule.warmup_steps=100000"],
    ],
    ids=str,
)
def test_the_trunk_is_the_longest_common_prefix_of_two_runs(tmp_path: Path, extra: list[str]) -> None:
    short, long = (compose_wsd(tmp_path, budget, *extra) for budget in (3, 5))
    steps = []
    for config in (short, long):
        plan = build_run_plan(config)
        get_lr = build_lr_function(config.optim, config.lr_schedule, plan)
        steps.append([(update, get_lr(update)) for update in map(plan.update, range(plan.num_updates - 1))])
    common = next((i for i, (a, b) in enumerate(zip(*steps, strict=False)) if a != b), len(steps[0]))
    trunk = describe_trunk(short)
    assert trunk is not None and trunk.update == common > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("extra", "reason"),
    [
        (["lr_schedule.warmup_fraction=0.1"], "warmup_fraction"),
        (["loader=v1"], "data.loader=v1"),
        (["optim=normuon", "optim.rescaled_from=1194"], "rescaled_from"),
        (["+callbacks.watch._target_=llama_c4.trainer.callbacks.interface.Callback"], "callbacks"),
        (["lr_schedule.decay_fraction=1", "lr_schedule.warmup_steps=0"], "the decay begins with the first update"),
        (["training.checkpoint_policy=none"], "checkpoint_policy=none"),
        (["training.checkpoint_policy=interval"], "a checkpoint of epoch 1"),
    ],
    ids=str,
)
def test_the_plan_gives_the_reason_why_runs_share_nothing(tmp_path: Path, extra: list[str], reason: str) -> None:
    plan = plan_trunks([compose_wsd(tmp_path, budget, *extra) for budget in (20, 40)])
    (line,) = plan.describe()
    assert plan.shared_targets == 0 and reason in line


@pytest.mark.slow
def test_a_run_starts_from_the_next_shorter_run_in_its_output_directory(tmp_path: Path) -> None:
    configs = [compose_wsd(tmp_path, budget) for budget in (80, 20, 40)]
    configs += [compose_wsd(tmp_path / "other", 160), compose_wsd(tmp_path, 160, "training.share_trunk=false")]
    assert {index: source.job for index, source in plan_trunks(configs).sources.items()} == {0: 2, 2: 1}
    assert estimate_disk_bytes(configs[0]) == 2 * estimate_disk_bytes(configs[-1])


def test_waves_follow_the_chains_of_predecessors(tmp_path: Path) -> None:
    predecessors = {0: JobRef(tmp_path, 2), 2: JobRef(tmp_path, 1), 4: JobRef(tmp_path / "other", 0)}
    assert split_into_waves(tmp_path, range(5), predecessors) == [[1, 3], [2, 4], [0]]
    assert split_into_waves(tmp_path, range(5), predecessors, separate_last=True) == [[1], [3], [2], [4], [0]]
    assert split_into_waves(tmp_path, [0, 3], predecessors) == [[3], [0]]
