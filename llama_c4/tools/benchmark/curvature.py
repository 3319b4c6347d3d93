"""Benchmark an exact Hessian-vector product (HVP) against a gradient and against other libraries.

All candidates use the same weights, tokens, direction and allocator. They run interleaved, in separate processes (see
`tools.profiling.interleave`). We measure CPU time, which is less sensitive to other load than wall time. `error` is
the relative error against a float64 HVP, and `peak` is the peak memory of the process.

    python -m llama_c4.tools.benchmark.curvature --micro-batch-size 4 --context-length 256

The unit of cost is a training gradient, with fused attention and the chunked loss. The candidate "gradient, plain
forms" uses the twice-differentiable reference implementations and costs more.

The other libraries must be installed: pip install curvlinops-for-pytorch hessian-eigenthings. curvlinops needs SiLU
written as x · sigmoid(x), because torch has no forward-mode derivative for the backward pass of SiLU.
"""

import argparse
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, cast

import torch
from torch import Tensor, nn

from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.linear_operators import random_direction
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.dynamics.twice_differentiable import twice_differentiable
from llama_c4.model.llama import SwiGLU
from llama_c4.run.build import build_run_model
from llama_c4.tools.profiling.cli import build_benchmark_parser, print_report
from llama_c4.tools.profiling.interleave import (
    Result,
    Turns,
    median_ratio,
    run_interleaved_after,
    time_call,
    time_updates,
)
from llama_c4.tools.profiling.workload import random_batch, set_up_cpu_run

REFERENCE_BACKENDS = ("runtime.attention=reference", "runtime.loss=plain")
TRAINING_BACKENDS = ("runtime.loss=chunked",)
TimedFunction = Callable[[], Tensor]


def _build_objective(options: argparse.Namespace, *backend_overrides: str) -> Objective:
    """Build the mean loss on random tokens at the initial weights."""
    config, runtime = set_up_cpu_run(options, "runtime.seed=1", *backend_overrides)
    batch = random_batch(config.model, options.micro_batch_size, torch.Generator().manual_seed(0))
    return Objective(build_run_model(config, runtime), ProbeSet("random", (batch,)))


def _write_reference(options: argparse.Namespace, path: Path, turns: Turns) -> Result:
    """Save the float64 HVP that each candidate's error is measured against."""
    objective = _build_objective(options, *REFERENCE_BACKENDS, "runtime.precision=float64")
    hessian = DoubleBackward(objective)
    torch.save(hessian(random_direction(objective, 0)), path)
    return {}


def _build_gradient(backend_overrides: Sequence[str], options: argparse.Namespace, stack: ExitStack) -> TimedFunction:
    objective = _build_objective(options, *backend_overrides)
    batch = objective.probe_set.batches[0]
    return lambda: objective.layout.flatten(objective.gradients_of_sum(batch))


def _build_our_hvp(keeps_graph: bool, options: argparse.Namespace, stack: ExitStack) -> TimedFunction:
    objective = _build_objective(options, *TRAINING_BACKENDS)
    operator = DoubleBackward(objective)
    vector = random_direction(objective, 0)
    stack.enter_context(twice_differentiable(objective.model))  # type: ignore[arg-type]
    if keeps_graph:
        stack.enter_context(operator.graphs_kept())
    return lambda: operator(vector)


def _build_eigenthings_hvp(options: argparse.Namespace, stack: ExitStack) -> TimedFunction:
    """Build the exact HVP of hessian-eigenthings, which is a plain double backward."""
    from hessian_eigenthings.operators import HessianOperator

    objective = _build_objective(options, *REFERENCE_BACKENDS)
    batch = objective.probe_set.batches[0]

    def loss(model: Any, pair: tuple[Tensor, Tensor]) -> Tensor:
        return model.loss_sum(*pair) / batch.num_targets

    operator = HessianOperator(objective.model, [(batch.tokens, batch.targets)], loss)
    return partial(operator.matvec, random_direction(objective, 0))


def _plain_swiglu(ffn: SwiGLU, x: Tensor) -> Tensor:
    """Compute SwiGLU with SiLU written as x · sigmoid(x)."""
    gate = ffn.w_gate(x)
    return ffn.w_down(gate * torch.sigmoid(gate) * ffn.w_up(x))


def _build_curvlinops_hvp(options: argparse.Namespace, stack: ExitStack) -> TimedFunction:
    from curvlinops import HessianLinearOperator

    objective = _build_objective(options, *REFERENCE_BACKENDS)
    batch = objective.probe_set.batches[0]
    model = cast(nn.Module, objective.model)
    for module in model.modules():
        if isinstance(module, SwiGLU):
            module.forward = partial(_plain_swiglu, module)  # type: ignore[method-assign]

    class Logits(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def forward(self, tokens: Tensor) -> Tensor:
            return self.model(tokens).flatten(0, 1)

    operator = HessianLinearOperator(
        Logits(),
        nn.CrossEntropyLoss(),
        objective.parameters,
        [(batch.tokens, batch.targets.flatten())],
        check_deterministic=False,
        num_data=batch.num_targets,
        batch_size_fn=lambda _: batch.num_targets,
    )
    vector = random_direction(objective, 0)
    return lambda: operator @ vector


CANDIDATES: dict[str, Callable[[argparse.Namespace, ExitStack], TimedFunction]] = {
    "gradient": partial(_build_gradient, TRAINING_BACKENDS),
    "gradient, plain forms": partial(_build_gradient, REFERENCE_BACKENDS),
    "llama_c4": partial(_build_our_hvp, False),
    "llama_c4, graph kept": partial(_build_our_hvp, True),
    "hessian-eigenthings": _build_eigenthings_hvp,
    "curvlinops": _build_curvlinops_hvp,
}


def _measure(name: str, options: argparse.Namespace, reference: Path, turns: Turns) -> Result:
    """Time one candidate and measure its error."""
    with ExitStack() as stack:
        compute = CANDIDATES[name](options, stack)

        def update() -> tuple[float, float]:
            seconds, actual = time_call(compute)
            expected = torch.load(reference, mmap=True)
            relative_error = (actual.double() - expected).norm() / expected.norm()
            return seconds, float(relative_error)

        result = time_updates(turns, update, rounds=options.rounds, warmup=options.warmup)
    if name.startswith("gradient"):  # a gradient has no HVP error
        result["values"] = []
    return result


def main(args: Sequence[str] | None = None) -> None:
    """Run the benchmark, and print a table and one line of JSON."""
    parser = build_benchmark_parser(
        __doc__, model="20m", micro_batch_size=4, context_length=256, threads=1, rounds=5, warmup=1
    )
    parser.add_argument("--candidates", nargs="+", choices=CANDIDATES, default=list(CANDIDATES))
    options = parser.parse_args(args)

    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "reference.pt"
        names = dict.fromkeys(["gradient", *options.candidates])
        candidates = {name: partial(_measure, name, options, path) for name in names}
        results = run_interleaved_after(partial(_write_reference, options, path), candidates)

    columns = {
        "seconds": lambda row: f"{median(row['seconds']):.2f}",
        "cost in gradients": lambda row: f"{median_ratio(row['seconds'], results['gradient']['seconds']):.2f}",
        "error": lambda row: f"{row['values'][-1]:.1e}" if row["values"] else "",
        "peak MiB": lambda row: f"{row['peak_bytes'] / 2**20:.0f}",
    }
    print_report("curvature", options, columns, results)


if __name__ == "__main__":
    main()
