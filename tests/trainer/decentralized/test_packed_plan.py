"""Training plans of the packed presets: update, target and epoch counts, and divisibility among workers."""

from itertools import accumulate, pairwise

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config

PACKED = ["packed4_awc", "packed4_atc", "packed8_awc", "adaptive_consensus"]


@pytest.mark.parametrize("topology", ["packed4_awc", "packed4_atc", "packed8_awc"])
def test_packed_20m_run_has_the_published_counts(topology: str) -> None:
    plan = build_run_plan(compose_config(["model=20m", f"topology={topology}"]))
    assert plan.total_targets == 408_068_096
    assert plan.num_updates == 3_119
    assert plan.num_epochs == 40
    lengths = {after - before for before, after in zip((0, *plan.boundaries), plan.boundaries, strict=False)}
    assert lengths == {9_968, 9_752}  # 10,207,232 targets each, and a shorter last one
    assert plan.total_sequences - plan.boundaries[-2] == 9_752


@pytest.mark.slow
def test_adaptive_consensus_preset_has_four_times_the_updates_and_the_same_targets() -> None:
    plan = build_run_plan(compose_config(["model=20m", "topology=adaptive_consensus"]))
    # An epoch is 311.5 updates of 32 blocks, and the last epoch 304.75, so each ends with a shorter update.
    assert (plan.total_targets, plan.num_epochs, plan.num_updates) == (408_068_096, 40, 39 * 312 + 305)


@pytest.mark.slow
@pytest.mark.parametrize("topology", PACKED)
@pytest.mark.parametrize("model", ["20m", "50m", "90m", "250m", "500m"])
def test_every_update_of_every_preset_divides_among_the_workers(model: str, topology: str) -> None:
    config = compose_config([f"model={model}", f"topology={topology}"])
    plan, workers = build_run_plan(config), config.topology.num_workers  # type: ignore[union-attr]
    # Only the last update of an epoch can be shorter than the first update.
    lengths = (end - start for start, end in pairwise((0, *plan.boundaries)))
    ends = [plan.update(number - 1) for number in accumulate(-(-length // plan.batch_sequences) for length in lengths)]
    assert all(update.ends_epoch for update in ends)
    assert len(ends) == plan.num_epochs and ends[-1].number == plan.num_updates
    assert all(update.num_sequences % workers == 0 for update in [plan.update(0), *ends])
    assert plan.update(0).targets == config.training.batch_tokens


def test_indivisible_interval_is_rejected_with_a_valid_one() -> None:
    interval = ["training.epoch_tokens=10202112", "training.epoch_boundary=exact"]
    with pytest.raises(ConfigError, match=r"interval 1 .* 9963 sequences.* 4 workers.*epoch_tokens=10203136"):
        build_run_plan(compose_config(["topology=packed4_awc", *interval]))


def test_indivisible_budget_is_rounded_down() -> None:
    plan = build_run_plan(compose_config(["topology=packed4_awc", "training.total_tokens=408071168"]))
    assert plan.total_sequences == 398_504  # of 398,507


def test_whole_updates_and_multiples_both_give_divisible_intervals() -> None:
    overrides = ["model=20m", "topology=packed4_awc"]
    whole_updates = [
        "training.epoch_tokens=10202112",
        "training.total_tokens=408084480",
        "training.epoch_boundary=whole_updates",
    ]
    plan = build_run_plan(compose_config([*overrides, *whole_updates]))
    assert plan.num_epochs == 40 and all(boundary % 128 == 0 for boundary in plan.boundaries)
    multiples = ["training.epoch_tokens=10203136", "training.total_tokens=408072192"]
    plan = build_run_plan(compose_config([*overrides, *multiples]))
    assert plan.num_epochs == 40 and all(boundary % 4 == 0 for boundary in plan.boundaries)


@pytest.mark.slow
@pytest.mark.parametrize("streams", ["shared", "separate"])
def test_independent_workers_have_the_plan_of_one_model(streams: str) -> None:
    seeds = ["runtime.seed=[1,2,3,4]"] if streams == "separate" else []
    overrides = ["model=20m", "topology=identity", f"topology.streams={streams}", *seeds]
    assert build_run_plan(compose_config(overrides)) == build_run_plan(compose_config(["model=20m"]))
