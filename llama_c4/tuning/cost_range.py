"""State the cost of a study's remaining work as one range, for its offer, its plan and its start."""

from collections.abc import Sequence

from llama_c4.config.formatting import format_duration
from llama_c4.launch.sweeps.cost_forecast import format_device_hours
from llama_c4.tuning.planner import Remaining, Tuning, bound_total


def format_run_range(tuning: Tuning, remaining: Sequence[Remaining]) -> str:
    """Format a lower and an upper bound on the cost of the remaining runs, in runs of the largest size."""
    run_costs = [tuning.compute_run_cost(work.stage, work.role, arm=work.arm) for work in remaining]
    lowest, highest = bound_total(tuning, remaining, run_costs)
    return _join_range(f"{lowest:.1f}".removesuffix(".0"), f"{highest:.1f}".removesuffix(".0"))


def format_time_range(tuning: Tuning, remaining: Sequence[Remaining], hours: Sequence[float], *, is_gpu: bool) -> str:
    """Format the same range as a time. `hours` has the device-hours of one run, for each item of `remaining`."""
    lowest, highest = bound_total(tuning, remaining, hours)
    if is_gpu:
        return f"{_join_range(format_device_hours(lowest), format_device_hours(highest))} GPU-hours"
    return _join_range(_format_hours(lowest), _format_hours(highest))


def _format_hours(hours: float) -> str:
    seconds = 3600 * hours
    if seconds >= 60:  # an estimate is not precise to the second
        seconds = 60 * round(seconds / 60)
    return format_duration(seconds).removesuffix(" 0 s")


def _join_range(low: str, high: str) -> str:
    return low if low == high else f"{low} to {high}"
