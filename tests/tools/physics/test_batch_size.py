"""Updates to a target loss against batch size, as predicted by the gradient noise scale."""

import pytest

from llama_c4.tools.physics.small_networks import count_updates_with_tuned_lr, measure_noise_scale_at_target


@pytest.mark.release
def test_doubling_batch_halves_updates_below_noise_scale() -> None:
    b_noise = measure_noise_scale_at_target(examples=4096).b_simple
    assert b_noise > 8 * 32
    small, middle, large = (count_updates_with_tuned_lr(size, b_noise=b_noise, replicas=128) for size in (8, 16, 32))
    assert small / middle == pytest.approx(2, abs=0.4)
    assert middle / large == pytest.approx(2, abs=0.4)


@pytest.mark.slow
def test_far_above_the_noise_scale_a_larger_batch_saves_little() -> None:
    b_noise = measure_noise_scale_at_target(examples=4096).b_simple
    few, many = (count_updates_with_tuned_lr(round(ratio * b_noise), b_noise=b_noise, replicas=4) for ratio in (8, 16))
    assert few / many < 1.3
