"""Figures for the benchmark commands, in the style of the reports."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from llama_c4.config import formatting
from llama_c4.log import get_logger
from llama_c4.results.report.plotting.palette import LIGHT_COLORS, MARKERS, get_line_style
from llama_c4.results.report.plotting.render import Axes, render_custom_png
from llama_c4.runtime.atomic_io import atomic_write, explain_write_errors
from llama_c4.tools.profiling.interleave import Result
from llama_c4.tools.profiling.records import CandidateResult

logger = get_logger(__name__)

COMPILE_LABELS = {False: "eager", True: "compiled"}


def write_figure(path: Path, image: bytes) -> None:
    """Write a PNG file atomically and log its path.

    Raises:
        TrainingError: The file cannot be written.
    """
    with explain_write_errors(path, needed_bytes=len(image)), atomic_write(path) as file:
        file.write(image)
    logger.info(f"figure: {path}")


def render_tuning_figure(candidates: Sequence[CandidateResult]) -> bytes:
    """Plot throughput and memory against micro-batch size, for eager and compiled runs.

    Candidates that are not usable are marked on the x axis. Candidates that vary more than the micro-batch size and
    compilation are drawn as dots.
    """
    return render_custom_png("Training throughput by micro-batch size", lambda axes: _draw_tuning(axes, candidates))


def _draw_tuning(axes: Axes, candidates: Sequence[CandidateResult]) -> None:
    # A candidate of the grid has two settings, the micro-batch size and compilation. A variation has more.
    usable = [candidate for candidate in candidates if candidate.is_usable]
    for index, (is_compiled, name) in enumerate(COMPILE_LABELS.items()):
        group = [candidate for candidate in usable if bool(candidate.settings["runtime.compile"]) is is_compiled]
        colour = LIGHT_COLORS[f"s{index}"]
        if grid := [candidate for candidate in group if len(candidate.settings) == 2]:
            axes.plot(*_list_points(grid), color=colour, marker=MARKERS[index], label=name)
        variations = [candidate for candidate in group if len(candidate.settings) > 2]
        axes.plot(*_list_points(variations), ".", color=colour, alpha=0.6)

    _draw_rejected(axes, [candidate for candidate in candidates if not candidate.is_usable])
    whole_grid = [candidate for candidate in candidates if len(candidate.settings) == 2]
    _draw_memory(axes, [candidate for candidate in whole_grid if candidate.result.get("peak_memory_bytes")])

    sizes = sorted({_micro_batch_size(candidate) for candidate in candidates})
    axes.set_xscale("log", base=2)
    axes.set_xticks(sizes, [str(size) for size in sizes])
    axes.set(xlabel="micro-batch size (sequences)", ylabel="tokens per second")
    max_throughput = max((candidate.throughput for candidate in usable), default=0.0)
    axes.set_ylim(0, 1.3 * max_throughput)
    axes.yaxis.set_major_formatter(lambda value, _: formatting.format_tick(value))


def _draw_rejected(axes: Axes, rejected: Sequence[CandidateResult]) -> None:
    """Mark each rejected micro-batch size on the x axis, with the reason."""
    reasons: dict[int, list[str]] = {}
    for candidate in rejected:
        status = candidate.result["status"]
        reason = "memory" if status == "measured" else status.replace("_", " ")  # see `CandidateResult.is_usable`
        mode = COMPILE_LABELS[bool(candidate.settings["runtime.compile"])]
        reasons.setdefault(_micro_batch_size(candidate), []).append(f"{mode}: {reason}")
    if not reasons:
        return

    transform = axes.get_xaxis_transform()
    (marks,) = axes.plot(list(reasons), [0.02] * len(reasons), "x", color=LIGHT_COLORS["alarm"], label="rejected")
    marks.set_transform(transform)
    for size, texts in reasons.items():
        text = "\n".join(dict.fromkeys(texts))
        axes.annotate(text, (size, 0.05), xycoords=transform, ha="center", fontsize="x-small", rotation=90)


def _draw_memory(axes: Axes, measured: Sequence[CandidateResult]) -> None:
    """Draw peak memory as dotted lines on a second y axis, if it was measured."""
    if not measured:
        return
    memory_axes = axes.twinx()
    memory_axes.grid(visible=False)
    for index, is_compiled in enumerate(COMPILE_LABELS):
        group = [candidate for candidate in measured if bool(candidate.settings["runtime.compile"]) is is_compiled]
        peaks = [candidate.result["peak_memory_bytes"] / 2**30 for candidate in group]
        sizes = list(map(_micro_batch_size, group))
        memory_axes.plot(sizes, peaks, ":.", color=LIGHT_COLORS[f"s{index}"], linewidth=1.2, markersize=5)
    memory_axes.set(ylabel="memory (GiB)", ylim=(0, 1.6 * memory_axes.dataLim.y1))  # below the legend
    axes.plot([], [], ":.", color=LIGHT_COLORS["muted"], label="memory")


def _micro_batch_size(candidate: CandidateResult) -> int:
    return candidate.settings["training.micro_batch_size"]


def _list_points(candidates: Sequence[CandidateResult]) -> tuple[list[int], list[float]]:
    sizes = [_micro_batch_size(candidate) for candidate in candidates]
    throughputs = [candidate.throughput for candidate in candidates]
    return sizes, throughputs


def render_throughput_figure(candidates: Mapping[str, Sequence[CandidateResult]]) -> bytes:
    """Plot throughput against batch size.

    Args:
        candidates: The successfully measured batch sizes of each configuration.
    """
    return render_custom_png("Training throughput by batch size", lambda axes: _draw_throughput(axes, candidates))


def _draw_throughput(axes: Axes, candidates: Mapping[str, Sequence[CandidateResult]]) -> None:
    for index, (label, series) in enumerate(candidates.items()):
        style = get_line_style(index)
        (line,) = axes.plot(*_list_points(series), color=LIGHT_COLORS[style.colour], marker=style.marker, label=label)
        line.set_dashes(style.dashes or (1, 0))

    all_candidates = [candidate for series in candidates.values() for candidate in series]
    sizes = sorted({_micro_batch_size(candidate) for candidate in all_candidates})
    axes.set_xscale("log", base=2)
    axes.set_xticks(sizes, [str(size) for size in sizes])
    axes.set(xlabel="batch size per model (sequences)", ylabel="tokens per second")
    axes.legend(frameon=False, fontsize="x-small", ncols=2)
    legend_rows = (len(candidates) + 1) // 2
    headroom = 1.15 + 0.1 * legend_rows
    axes.set_ylim(0, headroom * max(candidate.throughput for candidate in all_candidates))
    axes.yaxis.set_major_formatter(lambda value, _: formatting.format_tick(value))


def render_packed_figure(results: Mapping[int, Mapping[str, Result]]) -> bytes:
    """Plot the time per update as one stacked bar per candidate, labeled with its throughput.

    Args:
        results: Number of workers → candidate → result.
    """
    return render_custom_png("Time per update", lambda axes: _draw_phases(axes, results))


def _draw_phases(axes: Axes, results: Mapping[int, Mapping[str, Result]]) -> None:
    bars = {}
    for count, by_candidate in results.items():
        for name, result in by_candidate.items():
            if result["status"] == "measured":
                bars[f"{name}\n{count} workers"] = result

    # A CUDA graph cannot be split into phases.
    phase_seconds = []
    for result in bars.values():
        update_seconds = result["batch_tokens"] / result["targets_per_second"]
        phase_seconds.append(result["part_seconds"] or {"whole update": update_seconds})
    phases = dict.fromkeys(phase for seconds in phase_seconds for phase in seconds)

    heights = [0.0] * len(bars)
    for index, phase in enumerate(phases):
        milliseconds = [1000 * seconds.get(phase, 0.0) for seconds in phase_seconds]
        name = phase.replace("_", " and ")  # forward_backward
        axes.bar(range(len(bars)), milliseconds, bottom=heights, width=0.7, color=LIGHT_COLORS[f"s{index}"], label=name)
        heights = [height + increment for height, increment in zip(heights, milliseconds, strict=True)]

    for position, (height, result) in enumerate(zip(heights, bars.values(), strict=True)):
        rate = f"{formatting.format_compact(result['targets_per_second'])}/s"
        axes.annotate(rate, (position, height), (0, 3), textcoords="offset points", ha="center", fontsize="small")
    axes.set_xticks(range(len(bars)), list(bars), fontsize="x-small")
    axes.grid(visible=False, axis="x")
    axes.set(ylabel="milliseconds", ylim=(0, 1.45 * max(heights)))
