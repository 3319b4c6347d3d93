"""Check that two ranks train like one process: on two GPUs with NCCL, or on the CPU with gloo.

Each case is a short, complete run of a tiny model on synthetic data, in a temporary folder. Its epochs end with a
shortened update. The check compares the training loss of every update and the final validation loss.

    python -m llama_c4.tools.benchmark.two_ranks

Exit codes: 0 if all cases agree, 1 otherwise, 2 if there are fewer than two GPUs.
"""

import json
import logging
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import torch

from llama_c4.config.errors import TrainingError, UserError
from llama_c4.config.schema import RunConfig
from llama_c4.data.preparation.prepare import prepare
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.runtime.torch_modes import disable_tf32
from llama_c4.tools.profiling.cli import build_benchmark_parser
from llama_c4.tools.profiling.local_ranks import run_on_ranks

SHARED_OVERRIDES = (
    *("model=tiny", "model.context_length=16", "model.vocab_size=64", "lr_schedule.warmup_steps=2"),
    *("data=markov", "data.train_tokens=8192", "data.validation_tokens=512", "data.successors=4"),
    *("training.batch_tokens=128", "training.micro_batch_size=2", "training.epoch_tokens=320"),
    "training.epoch_boundary=exact",  # a short batch gives the ranks unequal shares
    *("training.total_tokens=640", "evaluation.subset_blocks=8", "logging.log_every=1", "logging.progress=off"),
    *("runtime.precision=float64", "runtime.compile=false", "runtime.threads=1", "runtime.cuda_graph=false"),
)
CASES = {
    "sync-adamw": (),
    "sync-muon": ("optim=muon",),
    "packed-awc": ("topology=packed4_awc",),
    # The model exceeds DDP's first bucket of 1 MB, so the compiler splits the graph.
    "sync-compiled": ("runtime.precision=float32", "runtime.compile=true"),
}
TOLERANCES = {"float64": 1e-10, "float32": 1e-4}
"""Largest relative difference of a loss, by precision. Only the order of summation may differ."""


@disable_tf32()  # the tolerance assumes the rounding of float32
def _train(configs: Sequence[RunConfig]) -> None:
    logging.disable(logging.INFO)
    for config in configs:
        if exit_code := run_training(config):
            raise TrainingError(f"the run {config.run.name} ended with exit code {exit_code}")


def _read_losses(folder: Path) -> list[float]:
    records = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return [record["loss"] for record in records if record["kind"] in ("train", "validation")]


def compare_world_sizes(cases: Sequence[str], device: str, folder: Path) -> dict[str, tuple[float, float]]:
    """Train each case with one and two ranks. Return its largest relative loss difference, and the tolerance."""

    def compose(case: str, size: int) -> RunConfig:
        paths = f"data.cache_dir='{folder / 'cache'}'", f"run.output_dir='{folder / str(size)}'", f"run.name={case}"
        return compose_config([*SHARED_OVERRIDES, *CASES[case], f"runtime.device={device}", *paths])

    config = compose(cases[0], 1)
    vocab_size, context_length = config.model.vocab_size, config.model.context_length
    prepare(config.data, vocab_size=vocab_size, context_length=context_length, train_tokens_needed=None, progress=False)

    for size in (1, 2):
        configs = [compose(case, size) for case in cases]
        run_on_ranks(partial(_train, configs), size, forks=device == "cpu")

    differences = {}
    for case in cases:
        two_rank_losses = _read_losses(folder / "2" / case)
        one_rank_losses = _read_losses(folder / "1" / case)
        pairs = zip(two_rank_losses, one_rank_losses, strict=True)
        difference = max(abs(actual / expected - 1) for actual, expected in pairs)
        precision = compose(case, 1).runtime.precision
        differences[case] = difference, TOLERANCES[precision]
    return differences


def main(args: Sequence[str] | None = None) -> None:
    """Run the check, and print one line per case."""
    parser = build_benchmark_parser(__doc__)
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda", help="default: cuda")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES), metavar="CASE", help=", ".join(CASES))
    options = parser.parse_args(args)
    if options.device == "cuda" and (num_gpus := torch.cuda.device_count()) < 2:
        parser.exit(2, f"--device cuda: needs two GPUs, but found {num_gpus}. Use --device cpu to check gloo.\n")

    try:
        with tempfile.TemporaryDirectory() as folder:
            differences = compare_world_sizes(options.cases, options.device, Path(folder))
    except (UserError, TrainingError) as error:
        parser.exit(1, f"{error}\n")

    for case, (difference, tolerance) in differences.items():
        verdict = "agrees" if difference <= tolerance else "DIFFERS"
        print(f"{case:14s} {verdict:8s} relative loss difference {difference:.1e} (tolerance {tolerance:.0e})")
    if not all(difference <= tolerance for difference, tolerance in differences.values()):
        parser.exit(1)


if __name__ == "__main__":
    main()
