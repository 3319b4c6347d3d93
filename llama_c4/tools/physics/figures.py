"""Draw the edge-of-stability and batch-size figures as PNG files, in the style of the reports.

python -m llama_c4.tools.physics.figures --out docs/images
"""

import argparse
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

import torch

from llama_c4.config.formatting import parse_path
from llama_c4.config.schema import OptimConfig
from llama_c4.results.report.plotting.palette import LIGHT_COLORS, MARKERS
from llama_c4.results.report.plotting.render import Axes, render_custom_png
from llama_c4.run.compose import compose_config
from llama_c4.tools.physics.small_networks import (
    SharpnessPoint,
    count_updates_with_tuned_lr,
    measure_noise_scale_at_target,
    track_sharpness,
)

ADAM_OVERRIDES = ["optim=adamw", "optim.beta1=0.9", "optim.beta2=0.99"]
RUN_OVERRIDES: dict[str, dict[str, list[str]]] = {
    "edge_of_stability_gd": {f"lr {lr}": ["optim=sgd", f"optim.lr={lr}"] for lr in (0.1, 0.2, 0.3)},
    "edge_of_stability_adam": {f"lr {lr}": [*ADAM_OVERRIDES, f"optim.lr={lr}"] for lr in (0.0025, 0.005, 0.01)},
}
"""Figure name → run label → optimizer overrides."""
NUM_UPDATES, MEASURE_EVERY = 1500, 25
BATCH_SIZES = (4, 8, 16, 32, 64, 128, 256, 512)
NUM_REPLICAS = 256


def build_optim_config(overrides: Sequence[str]) -> OptimConfig:
    """Build an optimizer config without weight decay and clipping, which would obscure the edge of stability."""
    return compose_config(["model=tiny", "optim.weight_decay=0", "optim.grad_clip=null", *overrides]).optim


def draw_sharpness(axes: Axes, runs: Mapping[str, Sequence[SharpnessPoint]]) -> None:
    """Plot the relative sharpness against updates, one line per run."""
    for index, (name, points) in enumerate(runs.items()):
        updates = [point.update for point in points]
        sharpness = [point.sharpness for point in points]
        axes.plot(updates, sharpness, color=LIGHT_COLORS[f"s{index}"], linewidth=1.4, label=name)
    axes.axhline(1, color=LIGHT_COLORS["muted"], linewidth=1, linestyle=(0, (4, 3)))
    axes.set(xlabel="updates", ylabel="sharpness / threshold", ylim=(0, 1.6))


def draw_batches(axes: Axes, updates: Mapping[int, float], b_noise: float) -> None:
    """Plot the updates to the target loss against batch size, and the curve S_min (1 + b_noise / B), S_min fitted."""
    prediction = {size: 1 + b_noise / size for size in updates}
    s_min = sum(updates[size] / prediction[size] for size in updates) / len(updates)
    line = [s_min * value for value in prediction.values()]
    axes.plot(list(prediction), line, color=LIGHT_COLORS["muted"], label=f"S (1 + {b_noise:.0f} / B)")
    axes.plot(list(updates), list(updates.values()), MARKERS[0], color=LIGHT_COLORS["s0"], label="measured")
    axes.axvline(b_noise, color=LIGHT_COLORS["muted"], linewidth=1, linestyle=(0, (4, 3)))
    axes.set(xscale="log", yscale="log", xlabel="batch size B (examples)", ylabel="updates to target loss")


def main() -> None:
    """Run the experiments, print the results and draw the figures. Takes a few minutes on one core."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=parse_path, required=True, help="output folder for the PNG files")
    out: Path = parser.parse_args().out
    out.mkdir(parents=True, exist_ok=True)
    torch.set_num_threads(1)

    titles = ("Gradient descent at the edge of stability", "AdamW at the edge of stability")
    for title, (name, overrides) in zip(titles, RUN_OVERRIDES.items(), strict=True):
        runs = {}
        for label, optimizer_overrides in overrides.items():
            optim = build_optim_config(optimizer_overrides)
            points = list(track_sharpness(optim, updates=NUM_UPDATES, every=MEASURE_EVERY))
            runs[label] = points
            second_half = [point.sharpness for point in points[len(points) // 2 :]]
            print(
                f"{name}  {label}: second half {min(second_half):.3f} to {max(second_half):.3f}, "
                f"mean {sum(second_half) / len(second_half):.3f}"
            )
        image = render_custom_png(title, partial(draw_sharpness, runs=runs))
        (out / f"{name}.png").write_bytes(image)

    b_noise = measure_noise_scale_at_target(examples=4096).b_simple
    updates = {size: count_updates_with_tuned_lr(size, b_noise=b_noise, replicas=NUM_REPLICAS) for size in BATCH_SIZES}
    for size, count in updates.items():
        print(f"batch_size  B {size}: {count:.1f} updates, {count * size:.0f} examples")
    image = render_custom_png(
        "Batch size and the gradient noise scale", partial(draw_batches, updates=updates, b_noise=b_noise)
    )
    (out / "batch_size.png").write_bytes(image)


if __name__ == "__main__":
    main()
