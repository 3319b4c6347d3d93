"""The figures of this package, as PNG in the look of a report.

python -m llama_c4.physics.figures --out docs/images
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

import torch

from llama_c4.config.compose import compose_config
from llama_c4.config.schema import OptimConfig
from llama_c4.physics.batch_size import noise_scale_at_target, tuned_updates
from llama_c4.physics.edge_of_stability import SharpnessPoint, watch_sharpness
from llama_c4.report.plotting.palette import LIGHT, MARKERS
from llama_c4.report.plotting.render import Axes, png_of

ADAM = ["optim=adamw", "optim.beta1=0.9", "optim.beta2=0.99"]
RUNS: dict[str, dict[str, list[str]]] = {
    "edge_of_stability_gd": {f"lr {lr}": ["optim=sgd", f"optim.lr={lr}"] for lr in (0.1, 0.2, 0.3)},
    "edge_of_stability_adam": {f"lr {lr}": [*ADAM, f"optim.lr={lr}"] for lr in (0.0025, 0.005, 0.01)},
}
"""Figure → its runs, each with the overrides of its optimizer."""
UPDATES, EVERY = 1500, 25
BATCH_SIZES = (4, 8, 16, 32, 64, 128, 256, 512)
REPLICAS = 256


def constant_optimizer(overrides: Sequence[str]) -> OptimConfig:
    """An optimizer without what would hide its edge: decay and clipping."""
    return compose_config(["model=tiny", "optim.weight_decay=0", "optim.grad_clip=null", *overrides]).optim


def draw_sharpness(axes: Axes, runs: Mapping[str, Sequence[SharpnessPoint]]) -> None:
    """Sharpness over threshold against updates, a line for each run."""
    for index, (name, moments) in enumerate(runs.items()):
        x, y = [m.update for m in moments], [m.sharpness for m in moments]
        axes.plot(x, y, color=LIGHT[f"s{index}"], linewidth=1.4, label=name)
    axes.axhline(1, color=LIGHT["muted"], linewidth=1, linestyle=(0, (4, 3)))
    axes.set(xlabel="updates", ylabel="sharpness / threshold", ylim=(0, 1.6))


def draw_batches(axes: Axes, updates: Mapping[int, float], b_noise: float) -> None:
    """Updates to a loss against the batch, and the line that the noise scale predicts, through the measurements."""
    prediction = {size: 1 + b_noise / size for size in updates}
    least = sum(updates[size] / prediction[size] for size in updates) / len(updates)
    line = [least * value for value in prediction.values()]
    axes.plot(list(prediction), line, color=LIGHT["muted"], label=f"S (1 + {b_noise:.0f} / B)")
    axes.plot(list(updates), list(updates.values()), MARKERS[0], color=LIGHT["s0"], label="measured")
    axes.axvline(b_noise, color=LIGHT["muted"], linewidth=1, linestyle=(0, (4, 3)))
    axes.set(xscale="log", yscale="log", xlabel="examples in a batch, B", ylabel="updates to the loss")


def main() -> None:
    """Measure, print and draw everything: a few minutes on one core."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, required=True, help="folder of the PNG files")
    out: Path = parser.parse_args().out
    out.mkdir(parents=True, exist_ok=True)
    torch.set_num_threads(1)
    titles = ("Gradient descent at the edge of stability", "AdamW at its edge of stability")
    for title, (name, overrides) in zip(titles, RUNS.items(), strict=True):
        runs = {}
        for label, words in overrides.items():
            runs[label] = list(watch_sharpness(constant_optimizer(words), updates=UPDATES, every=EVERY))
            late = [m.sharpness for m in runs[label][len(runs[label]) // 2 :]]
            print(f"{name}  {label}: second half {min(late):.3f} to {max(late):.3f}, mean {sum(late) / len(late):.3f}")
        (out / f"{name}.png").write_bytes(png_of(title, partial(draw_sharpness, runs=runs)))
    b_noise = noise_scale_at_target(examples=4096).b_simple
    updates = {size: tuned_updates(size, b_noise=b_noise, replicas=REPLICAS) for size in BATCH_SIZES}
    for size, count in updates.items():
        print(f"batch_size  B {size}: {count:.1f} updates, {count * size:.0f} examples")
    drawn = png_of("Updates to a loss, and the noise scale", partial(draw_batches, updates=updates, b_noise=b_noise))
    (out / "batch_size.png").write_bytes(drawn)


if __name__ == "__main__":
    main()
