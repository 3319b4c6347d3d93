"""The gradient noise scale, checked on gradients with a known scale and against explicit loops."""

import math

import numpy as np
import pytest

from llama_c4.dynamics.estimators.gradient_noise import NoiseAverage, NoiseScale, measure_anti_alignment, noise_scale
from tests.tiers import slow_after_first_case

TRUE_SCALE = 5_000.0
"""tr Σ / |E g|², in targets."""


def simulate_updates(
    micro_batches: int, targets: int, *, count: int, dimensions: int = 200
) -> list[tuple[NoiseScale, float]]:
    """Return the noise scale and |G|² of independent updates, with |E g| = 1 and Σ = TRUE_SCALE / dimensions · I."""
    rng = np.random.default_rng([micro_batches, targets])
    results = []
    for _ in range(count):
        gradients = rng.standard_normal((micro_batches, dimensions)) * math.sqrt(TRUE_SCALE / dimensions / targets)
        gradients[:, 0] += 1
        squared_mean = float((gradients.mean(axis=0) ** 2).sum())
        squared_norms = (gradients**2).sum(axis=1)
        results.append((noise_scale(squared_norms, np.full(micro_batches, targets), squared_mean), squared_mean))
    return results


@slow_after_first_case
@pytest.mark.parametrize(
    ("micro_batches", "targets", "plug_in", "count"),
    [(8, 64, 465, 2000), (32, 64, 1457, 1000), (8, 1024, 3111, 1000), (64, 1024, 4648, 400), (4096, 1024, 4995, 20)],
)
def test_ratio_of_means_is_unbiased_where_plug_in_estimate_saturates(
    micro_batches: int, targets: int, plug_in: float, count: int
) -> None:
    results, average = simulate_updates(micro_batches, targets, count=count), NoiseAverage(decay=1 - 1 / count)
    for scale, _ in results:
        average.add(scale)
    mean = sum(s.trace for s, _ in results) / sum(s.squared_gradient for s, _ in results)
    assert mean == pytest.approx(TRUE_SCALE, rel=0.04)
    assert abs(average.b_simple - TRUE_SCALE) < 4 * average.error and average.error < 0.08 * TRUE_SCALE
    plain = sum(s.trace for s, _ in results) / sum(squared for _, squared in results)
    assert plain == pytest.approx(plug_in, rel=0.03)


@pytest.mark.slow
def test_mean_of_ratios_is_biased_for_small_batches() -> None:
    ratios = [scale.trace / scale.squared_gradient for scale, _ in simulate_updates(8, 64, count=2000)]
    assert abs(np.mean(ratios) - TRUE_SCALE) > 0.1 * TRUE_SCALE


def test_standard_errors_match_repeated_trials() -> None:
    results = [scale for scale, _ in simulate_updates(64, 1024, count=400)]
    traces = [scale.trace for scale in results]
    assert np.std(traces) < np.mean([scale.trace_error for scale in results]) < 2 * np.std(traces)
    averages = []
    for group in range(0, 400, 20):
        average = NoiseAverage(decay=0.9)
        for scale in results[group : group + 20]:
            average.add(scale)
        averages.append(average)
    observed = np.std([a.b_simple for a in averages], ddof=1)
    assert observed == pytest.approx(np.mean([a.error for a in averages]), rel=0.6)


def test_ragged_micro_batches_match_explicit_loops() -> None:
    """With g_i the mean over w_i targets, `trace` estimates the per-target covariance trace for any w_i."""
    rng, counts = np.random.default_rng(0), np.array([1, 2, 5, 9, 3])
    deviations, traces, squares = np.array([1.0, 2.0, 0.5]), [], []
    for _ in range(1500):
        gradients = [(rng.standard_normal((w, 3)) * deviations + 0.3).mean(axis=0) for w in counts]
        total = sum(w * g for w, g in zip(counts, gradients, strict=True)) / counts.sum()
        direct = sum(w * ((g - total) ** 2).sum() for w, g in zip(counts, gradients, strict=True)) / (len(counts) - 1)
        scale = noise_scale(np.array([(g**2).sum() for g in gradients]), counts, float((total**2).sum()))
        assert scale.trace == pytest.approx(direct, rel=1e-9)
        traces.append(scale.trace)
        squares.append(scale.squared_gradient)
    assert np.mean(traces) == pytest.approx(5.25, abs=4 * np.std(traces) / math.sqrt(1500))
    assert np.mean(squares) == pytest.approx(0.27, abs=4 * np.std(squares) / math.sqrt(1500))


def test_negative_squared_gradient_gives_nan_and_is_counted() -> None:
    hidden = NoiseScale(trace=1.0, squared_gradient=-0.5, trace_error=0.1)
    average = NoiseAverage(decay=0.5)
    assert math.isnan(average.b_simple) and math.isnan(average.error) and math.isnan(average.negative_share)
    average.add(hidden)
    assert math.isnan(hidden.b_simple) and math.isnan(average.b_simple) and average.negative_share == 1
    average.add(NoiseScale(trace=1.0, squared_gradient=2.0, trace_error=0.1))
    assert average.negative_share == pytest.approx(1 / 3)
    assert average.b_simple == pytest.approx((0.25 + 0.5) / (0.25 * -0.5 + 0.5 * 2))


def test_single_micro_batch_is_rejected() -> None:
    with pytest.raises(ValueError, match="two micro-batches"):
        noise_scale(np.ones(1), np.ones(1), 1.0)


def test_average_resumes_bit_exactly() -> None:
    first, second = NoiseAverage(decay=0.9), NoiseAverage(decay=0.9)
    scales = [scale for scale, _ in simulate_updates(8, 64, count=6)]
    for scale in scales[:3]:
        first.add(scale)
    second.load_state_dict(first.state_dict())
    for scale in scales[3:]:
        first.add(scale)
        second.add(scale)
    assert first.state_dict() == second.state_dict()


def test_anti_aligned_fraction_matches_normal_prediction() -> None:
    alignments = np.random.default_rng(0).normal(0.5, 1.0, 100_000)
    result = measure_anti_alignment(alignments, float(alignments.mean()))
    assert result.expected == pytest.approx(0.3085, abs=0.005)  # Φ(-1/2)
    assert result.share == pytest.approx(result.expected, abs=0.005) and result.zeros == 0


def test_zero_alignments_are_counted_separately() -> None:
    result = measure_anti_alignment(np.array([-1.0, 0.0, 0.0, 3.0]), 0.5)
    assert (result.share, result.zeros) == (0.25, 0.5)
    assert math.isnan(measure_anti_alignment(np.zeros(3), 0.0).expected)
