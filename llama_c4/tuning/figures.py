"""The pictures of the benchmark commands, in the look of a report."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from llama_c4.config.errors import TrainingError
from llama_c4.metrics import formatting
from llama_c4.report.plotting.palette import LIGHT, MARKERS, stroke
from llama_c4.report.plotting.render import Axes, png_of
from llama_c4.runtime.atomic_io import replace_file, write_failure
from llama_c4.tuning.interleave import Result
from llama_c4.tuning.records import Tried

FORMS = {False: "eager", True: "compiled"}


def write_picture(path: Path, image: bytes) -> None:
    """Write a PNG file whole, and say where.

    Raises:
        TrainingError: It cannot be written.
    """
    try:
        with replace_file(path) as file:
            file.write(image)
    except OSError as error:
        raise TrainingError(write_failure(path, error, needed_bytes=len(image))) from error
    print(f"picture: {path}")


def tuning_picture(found: Sequence[Tried]) -> bytes:
    """Rate and memory of each micro-batch size, eager and compiled, and what was refused; further settings as dots."""
    return png_of("Rate of training by micro-batch", lambda axes: _draw_tuning(axes, found))


def _draw_tuning(axes: Axes, found: Sequence[Tried]) -> None:
    for index, (is_compiled, name) in enumerate(FORMS.items()):
        own = [tried for tried in found if bool(tried.settings["runtime.compile"]) is is_compiled and tried.rate]
        grid, further = [t for t in own if len(t.settings) == 2], [t for t in own if len(t.settings) > 2]
        colour = LIGHT[f"s{index}"]
        if grid:
            axes.plot(list(map(_size, grid)), [t.rate for t in grid], color=colour, marker=MARKERS[index], label=name)
        axes.plot(list(map(_size, further)), [t.rate for t in further], ".", color=colour, alpha=0.6)
    _draw_refused(axes, [tried for tried in found if not tried.rate])
    _draw_memory(axes, [tried for tried in found if len(tried.settings) == 2 and tried.result.get("peak_memory_bytes")])
    sizes = sorted({_size(tried) for tried in found})
    axes.set_xscale("log", base=2)
    axes.set_xticks(sizes, [str(size) for size in sizes])
    axes.set(xlabel="sequences in a micro-batch", ylabel="targets per second")
    axes.set_ylim(0, 1.3 * max(tried.rate for tried in found))
    axes.yaxis.set_major_formatter(lambda value, _: formatting.tick(value))


def _draw_refused(axes: Axes, refused: Sequence[Tried]) -> None:
    """A mark at the foot for each size, and why."""
    reasons: dict[int, list[str]] = {}
    for tried in refused:
        reason = tried.result["status"].replace("measured", "memory").replace("_", " ")
        reasons.setdefault(_size(tried), []).append(f"{FORMS[bool(tried.settings['runtime.compile'])]}: {reason}")
    if not reasons:
        return
    across = axes.get_xaxis_transform()
    (marks,) = axes.plot(list(reasons), [0.02] * len(reasons), "x", color=LIGHT["alarm"], label="refused")
    marks.set_transform(across)
    for size, texts in reasons.items():
        text = "\n".join(dict.fromkeys(texts))
        axes.annotate(text, (size, 0.05), xycoords=across, ha="center", fontsize="x-small", rotation=90)


def _draw_memory(axes: Axes, measured: Sequence[Tried]) -> None:
    """Dotted, with an axis of its own; nothing where the system does not tell it."""
    if not measured:
        return
    memory = axes.twinx()
    memory.grid(visible=False)
    for index, is_compiled in enumerate(FORMS):
        own = [tried for tried in measured if bool(tried.settings["runtime.compile"]) is is_compiled]
        peaks = [tried.result["peak_memory_bytes"] / 2**30 for tried in own]
        memory.plot(list(map(_size, own)), peaks, ":.", color=LIGHT[f"s{index}"], linewidth=1.2, markersize=5)
    memory.set(ylabel="memory (GiB)", ylim=(0, 1.6 * memory.dataLim.y1))  # below the legend
    axes.plot([], [], ":.", color=LIGHT["muted"], label="memory")


def _size(tried: Tried) -> int:
    return tried.settings["training.micro_batch_size"]


def throughput_picture(found: Mapping[str, Sequence[Tried]]) -> bytes:
    """Rate by sequences of a batch.

    Args:
        found: Recipe → its batches that have a rate.
    """
    return png_of("Rate of training by batch", lambda axes: _draw_throughput(axes, found))


def _draw_throughput(axes: Axes, found: Mapping[str, Sequence[Tried]]) -> None:
    for index, (label, tried) in enumerate(found.items()):
        look, sizes, rates = stroke(index), list(map(_size, tried)), [one.rate for one in tried]
        (line,) = axes.plot(sizes, rates, color=LIGHT[look.colour], marker=look.marker, label=label)
        line.set_dashes(look.dashes or (1, 0))
    sizes = sorted({_size(one) for tried in found.values() for one in tried})
    axes.set_xscale("log", base=2)
    axes.set_xticks(sizes, [str(size) for size in sizes])
    axes.set(xlabel="sequences in an update of each model", ylabel="targets per second")
    axes.legend(frameon=False, fontsize="x-small", ncols=2)
    room = 1.15 + 0.1 * ((len(found) + 1) // 2)  # for it, above the lines
    axes.set_ylim(0, room * max(one.rate for tried in found.values() for one in tried))
    axes.yaxis.set_major_formatter(lambda value, _: formatting.tick(value))


def packed_picture(results: Mapping[int, Mapping[str, Result]]) -> bytes:
    """A bar for each candidate: what every part of an update takes, and the rate above it.

    Args:
        results: Number of workers → candidate → result.
    """
    return png_of("Time of an update", lambda axes: _draw_parts(axes, results))


def _draw_parts(axes: Axes, results: Mapping[int, Mapping[str, Result]]) -> None:
    bars = {
        f"{name}\n{count} workers": result
        for count, found in results.items()
        for name, result in found.items()
        if result["status"] == "measured"
    }
    heights = [0.0] * len(bars)
    for index, part in enumerate(next(iter(bars.values()))["part_seconds"]):
        own = [1000 * result["part_seconds"][part] for result in bars.values()]
        name = part.replace("_", " and ")  # forward_backward
        axes.bar(range(len(bars)), own, bottom=heights, width=0.7, color=LIGHT[f"s{index}"], label=name)
        heights = [height + more for height, more in zip(heights, own, strict=True)]
    for at, (height, result) in enumerate(zip(heights, bars.values(), strict=True)):
        rate = f"{formatting.count(result['targets_per_second'])}/s"
        axes.annotate(rate, (at, height), (0, 3), textcoords="offset points", ha="center", fontsize="small")
    axes.set_xticks(range(len(bars)), list(bars), fontsize="x-small")
    axes.grid(visible=False, axis="x")
    axes.set(ylabel="milliseconds", ylim=(0, 1.45 * max(heights)))
