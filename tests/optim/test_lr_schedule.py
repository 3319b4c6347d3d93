"""Learning-rate schedules at worked points. Positions are in targets, with 8 targets per update."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from llama_c4.config.schema import ConstantConfig, CosineConfig, LinearConfig, WsdConfig
from llama_c4.optim.lr_schedule import (
    SCHEDULES,
    build_lr_function,
    build_schedule,
    build_worker_lrs,
    max_tokens_for_extension,
)
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from tests.tiers import slow_after_first_case
from tests.tiny_packed import update_at
from tests.tiny_training import adamw

B = 8


def cosine(ratio: float = 0.1, **warmup: Any) -> CosineConfig:
    return CosineConfig(name="cosine", min_lr_ratio=ratio, **_warmup(warmup))


def wsd(decay: float = 0.1, **warmup: Any) -> WsdConfig:
    return WsdConfig(name="wsd", decay_fraction=decay, **_warmup(warmup))


def linear(decay: float = 0.8, ratio: float = 0.3, peak: float = 1.0, **warmup: Any) -> LinearConfig:
    shape: dict[str, Any] = {"decay_fraction": decay, "peak_ratio": peak, "min_lr_ratio": ratio}
    return LinearConfig(name="linear", counts="targets", **shape, **_warmup(warmup))


def constant(**warmup: Any) -> ConstantConfig:
    return ConstantConfig(name="constant", **_warmup(warmup))


def _warmup(overrides: dict[str, Any]) -> dict[str, Any]:
    return {"warmup_steps": None, "warmup_fraction": None} | (overrides or {"warmup_steps": 50})


def at(config: Any, update: float, *, total: int = 1000) -> float:
    """Return the multiplier after `update` updates of a run with `total` updates."""
    return build_schedule(config, batch_tokens=B, total_targets=total * B)(int(update * B))


@pytest.mark.parametrize(
    ("config", "update", "multiplier"),
    [
        (cosine(), 0, 0), (cosine(), 1, 0.02), (cosine(), 25, 0.5), (cosine(), 50, 1), (cosine(), 525, 0.55),
        (cosine(), 1000, 0.1), (cosine(), 1001, 0.1), (cosine(), 5000, 0.1),
        (cosine(ratio=0), 1000, 0), (cosine(ratio=1), 777, 1),
        (wsd(), 25, 0.5), (wsd(), 50, 1), (wsd(), 900, 1), (wsd(), 925, 0.5), (wsd(), 964, 0.2), (wsd(), 1000, 0),
        (wsd(), 2000, 0),
        (linear(), 25, 0.5), (linear(), 50, 1), (linear(), 200, 1), (linear(), 600, 0.65), (linear(), 1000, 0.3),
        (linear(), 1500, 0.3), (linear(peak=1.2), 25, 0.6),
        (linear(peak=1.2), 200, 1.2), (linear(peak=1.2), 1000, 0.36),
        (constant(), 25, 0.5), (constant(), 50, 1), (constant(), 1000, 1), (constant(), 9999, 1),
    ],
)  # fmt: skip
def test_multiplier_at_worked_points(config: Any, update: int, multiplier: float) -> None:
    assert at(config, update) == pytest.approx(multiplier, abs=1e-12)


WORKED_VALUES = {  # to three digits
    "update": [1, 25, 50, 200, 525, 600, 900, 925, 964, 1000, 2000],
    "cosine": [0.02, 0.5, 1, 0.946, 0.55, 0.440, 0.124, 0.114, 0.103, 0.1, 0.1],
    "wsd": [0.02, 0.5, 1, 1, 1, 1, 1, 0.5, 0.2, 0, 0],
    "linear": [0.02, 0.5, 1, 1, 0.716, 0.65, 0.388, 0.366, 0.332, 0.3, 0.3],
    "constant": [0.02, 0.5, 1, 1, 1, 1, 1, 1, 1, 1, 1],
}


@pytest.mark.parametrize("build", [cosine, wsd, linear, constant])
def test_every_schedule_matches_its_worked_values(build: Any) -> None:
    assert [at(build(), update) for update in WORKED_VALUES["update"]] == pytest.approx(
        WORKED_VALUES[build().name], abs=5.1e-4
    )


@pytest.mark.parametrize(("warmup", "total"), [(10, 10), (12, 10), (0, 1), (0, 10)])
@pytest.mark.parametrize("build", [cosine, wsd, linear, constant])
def test_short_runs_warm_up_linearly_and_never_divide_by_zero(build: Any, warmup: int, total: int) -> None:
    values = [at(build(warmup_steps=warmup), update, total=total) for update in range(1, total + 3)]
    inside = [update / warmup for update in range(1, min(warmup, total + 2) + 1)]
    assert values[: len(inside)] == pytest.approx(inside, abs=1e-15)
    end = {"cosine": 0.1, "wsd": 0.0, "linear": 0.3, "constant": 1.0}[build().name]
    assert values[-1] == pytest.approx(end if warmup < total + 2 else 1, abs=1e-15)


def test_a_run_that_ends_inside_warm_up_keeps_the_linear_value() -> None:
    assert at(cosine(warmup_steps=12), 10, total=10) == pytest.approx(10 / 12)
    assert at(cosine(warmup_steps=10), 10, total=10) == 1
    assert at(cosine(warmup_steps=11), 12, total=10) == pytest.approx(0.1)


def test_first_update_gets_one_warm_up_increment_and_peak_is_exact() -> None:
    for build in (cosine, wsd, linear, constant):
        assert at(build(warmup_steps=312), 1, total=3120) == 1 / 312
        assert at(build(warmup_steps=312), 312, total=3120) == 1.0


def test_warm_up_can_be_a_fraction_of_the_budget() -> None:
    assert at(cosine(warmup_fraction=0.05), 25) == pytest.approx(0.5)
    assert at(cosine(warmup_fraction=0.05), 50) == 1.0
    assert at(constant(warmup_fraction=0.3), 0.3, total=1) == pytest.approx(2 / 2.4)  # 2 of 2.4 targets
    assert at(wsd(warmup_fraction=0), 1) == 1.0 and at(wsd(warmup_fraction=1), 500) == 0.5


def test_warm_up_in_steps_is_independent_of_the_budget() -> None:
    short, long = (build_schedule(cosine(), batch_tokens=B, total_targets=n * B) for n in (200, 90_000))
    assert [short(c) for c in range(50 * B + 1)] == [long(c) for c in range(50 * B + 1)]


@pytest.mark.parametrize(
    ("decay", "update", "multiplier"),
    [
        (0, 999, 1), (0, 1000, 1), (0, 1001, 1),  # no decay
        (1, 50, 1), (1, 287.5, 0.5), (1, 1000, 0),  # decay spans everything after the warm-up
        (1e-20, 999, 1), (1e-20, 1000, 0),  # shorter than a target, and still 0 at the end
        (0.97, 50, 1), (0.97, 287.5, 0.5),  # would begin inside warm-up: begins after it
    ],
)  # fmt: skip
def test_wsd_with_no_short_full_and_overlapping_decay(decay: float, update: float, multiplier: float) -> None:
    assert at(wsd(decay), update) == pytest.approx(multiplier, abs=1e-12)


def test_wsd_decay_equals_its_formula_on_the_last_tenth() -> None:
    for update in range(901, 1001):
        assert at(wsd(), update) == pytest.approx(1 - ((update - 900) / 100) ** 0.5, abs=1e-12)


@pytest.mark.slow
@given(
    warmup=st.integers(0, 30),
    total=st.integers(1, 60),
    decay=st.sampled_from([0, 1e-20, 0.1, 0.3, 1]),
    at=st.integers(0, 700),
)
def test_every_schedule_stays_within_0_and_1_and_falls_after_warm_up(
    warmup: int, total: int, decay: float, at: int
) -> None:
    builders = (cosine(warmup_steps=warmup), wsd(decay, warmup_steps=warmup), linear(decay, warmup_steps=warmup))
    for config in builders:
        multiplier = build_schedule(config, batch_tokens=B, total_targets=total * B)
        assert 0 <= multiplier(at) <= 1
        if at > warmup * B:
            assert multiplier(at + 1) <= multiplier(at)


@slow_after_first_case
@pytest.mark.parametrize(
    ("num_updates", "multipliers"),
    [
        (
            350,
            {
                0: 1.2, 69: 1.2, 70: 1.196797153, 100: 1.100711744, 151: 0.937366548, 200: 0.780427046,
                250: 0.620284698, 300: 0.460142349, 336: 0.344839858, 349: 0.303202847,
            },
        ),
        (2372, {474: 1.2, 475: 1.2 - 0.9 / (2372 - 474), 2371: 0.3 + 0.9 / (2372 - 474)}),
    ],
)  # fmt: skip
def test_the_published_full_batch_schedule_counts_updates(num_updates: int, multipliers: dict[int, float]) -> None:
    length = [f"training.total_updates={num_updates}", "training.epoch_updates=350"]
    config = compose_config(["lr_schedule=full_batch", "optim.lr=0.023", "training.batch_tokens=1024", *length])
    plan = build_run_plan(config)
    lr = build_lr_function(config.optim, config.lr_schedule, plan)
    actual = {index: lr(plan.update(index)) / 0.023 for index in multipliers}
    assert plan.num_updates == num_updates and actual == pytest.approx(multipliers, abs=6e-10)


def test_warm_up_works_when_counting_updates() -> None:
    config = compose_config(["lr_schedule=full_batch", "lr_schedule.warmup_steps=4"]).lr_schedule
    multiplier = build_schedule(config, batch_tokens=1, total_targets=10)
    expected = [0.3, 0.6, 0.9, 1.2, 1.2, 1.05, 0.9, 0.75, 0.6, 0.45]
    assert [multiplier(number) for number in range(1, 11)] == pytest.approx(expected)


def test_every_configured_schedule_has_a_builder() -> None:
    assert set(SCHEDULES) == {CosineConfig, WsdConfig, LinearConfig, ConstantConfig}


@pytest.mark.slow
def test_last_extensible_target_is_where_the_budget_starts_to_matter() -> None:
    def last(config: Any) -> int | None:
        return max_tokens_for_extension(config, batch_tokens=B, total_targets=1000 * B)

    assert last(constant()) == 8000 and last(wsd()) == 7200 and last(wsd(0)) == 8000
    assert last(cosine()) is None and last(linear()) is None and last(constant(warmup_fraction=0.1)) is None
    longer = build_schedule(wsd(), batch_tokens=B, total_targets=5000 * B)
    shorter = build_schedule(wsd(), batch_tokens=B, total_targets=1000 * B)
    assert all(longer(c) == shorter(c) for c in range(7201)) and longer(7201) != shorter(7201)


@pytest.mark.parametrize(
    ("peaks", "expected"),
    [((0.002, 0.004, 0.0), [0.0005, 0.001, 0.0]), (0.004, [0.001, 0.001, 0.001]), ((0.0, 0.0, 0.0), [0.0, 0.0, 0.0])],
)
def test_workers_scale_the_schedule_to_their_peaks(peaks: Any, expected: list[float]) -> None:
    assert build_worker_lrs(adamw(lr=peaks), 3)(0.001, update_at(0, 2)) == expected
