"""Run all GPU checks: numerical parity, throughput and autotuning.

    python -m llama_c4.tools.benchmark.gpu_suite

The suite runs `llama-c4 parity` and times the training runs of `RUN_OVERRIDES`. If it finds two GPUs, it also checks
that two ranks train like one process (`tools.benchmark.two_ranks`).
It spends the remaining time on `llama-c4 benchmark`, which saves the fastest settings as `runtime=tuned`. All steps use
random tokens, so there is nothing to prepare or download. Each step runs in separate processes with a time limit.
Results are saved after every step: training runs in the --records file, and other commands' output in text files. A
Markdown summary for the docs is updated at the same time.

`--trial` is a smoke test with a tiny model on the CPU. It skips tuning, and its numbers are meaningless.

The checks of correctness come first: `parity`, the losses with and without a CUDA graph, and `two-ranks`. Each of these
steps has ten minutes of its own, or --budget-minutes if that is longer. A case of `parity` may run out of GPU memory.
The other steps share --budget-minutes. They may run out of time or memory without failing the suite.

Exit codes: 0 on success, 1 if a step other than the tuner failed or a check of correctness did not finish, 2 if there
is no GPU, 130 after Ctrl-C.
"""

import math
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import date
from pathlib import Path
from typing import Any

import torch

from llama_c4.config.errors import TrainingError
from llama_c4.config.formatting import parse_path
from llama_c4.log import get_logger
from llama_c4.run.compose import compose_config
from llama_c4.runtime.atomic_io import append_json_line, write_text
from llama_c4.runtime.stop_signals import EXIT_INTERRUPTED
from llama_c4.tools.profiling.cli import build_benchmark_parser
from llama_c4.tools.profiling.interleave import Result
from llama_c4.tools.profiling.measure import measure_runs
from llama_c4.tools.profiling.protocol import WINDOW_SECONDS, MeasuredRun, TimingProtocol
from llama_c4.tools.profiling.records import BENCHMARKS_FILE, check_output_writable

logger = get_logger(__name__)

FULL_PROTOCOL = TimingProtocol(
    warmup=20, windows=3, updates=50, use_real_data=False, limit_seconds=180, window_seconds=WINDOW_SECONDS
)
TRIAL_PROTOCOL = TimingProtocol(warmup=2, windows=1, updates=1, use_real_data=False, limit_seconds=180)
ACCUMULATION_OVERRIDES = {
    "model.context_length": 512,
    "training.batch_tokens": 11 * 512,  # micro-batches of 4, 4 and 3 sequences, as in tiny-llm
    "training.micro_batch_size": 4,
}
PACKED_OVERRIDES: dict[str, str | int] = {"topology": "packed4_awc", "training.batch_tokens": 128 * 1024}
RUN_OVERRIDES: Mapping[str, Mapping[str, str | int]] = {
    "20m": {"training.batch_tokens": 128 * 1024, "training.micro_batch_size": 128},
    "packed-4": {**PACKED_OVERRIDES, "training.micro_batch_size": 32},
    "accumulation-graph": {**ACCUMULATION_OVERRIDES, "runtime.cuda_graph": "true"},
    "accumulation": {**ACCUMULATION_OVERRIDES, "runtime.cuda_graph": "false"},
    "90m": {"model": "90m", "training.batch_tokens": 32 * 1024, "training.micro_batch_size": 32},
    "packed-8": {**PACKED_OVERRIDES, "topology.num_workers": 8, "training.micro_batch_size": 16},
}
"""Overrides of each run, on top of the defaults in `build_run_overrides`. The most important runs come first."""
COMPARED_RUNS = ("accumulation-graph", "accumulation")
"""Runs whose losses are compared, so they must train for the same number of updates."""
COMMANDS = {
    "parity": "llama_c4 parity --skip transformers --skip flex",  # default training uses neither
    "two-ranks": "llama_c4.tools.benchmark.two_ranks",
    "tuner": "llama_c4 benchmark model=20m runtime.compile=true --tune --budget-minutes {minutes:.3g}",
}
"""Module and arguments of each step that is a separate command."""
TRIAL_ARGS = {
    "parity": "--skip compiled runtime.device=cpu runtime.threads=1",
    "two-ranks": "--device cpu --cases sync-adamw sync-muon packed-awc",
}
UNFINISHED_STATUSES = ("time_out", "device_memory")
"""Outcomes that a slow or small GPU has even if it works correctly."""
CORRECTNESS_STEPS = ("parity", *COMPARED_RUNS, "two-ranks")
"""Steps that must finish, because a deadlock shows only as a timeout."""
CORRECTNESS_SECONDS = 600
"""Minimum time limit of each of these steps, which may compile for minutes."""
SPEED_RUNS = tuple(name for name in RUN_OVERRIDES if name not in COMPARED_RUNS)
SUITE_STEPS = (*CORRECTNESS_STEPS, *SPEED_RUNS, "tuner")
GRAPH_TOLERANCE = 0.01
"""Bound on |graph loss - eager loss| / max(eager loss, 1). It is loose, for nondeterministic bfloat16 updates."""
NUM_COMPARED_LOSSES = 2
"""The losses of updates 1 and 20. The runs then memorize their batch, and that steep descent amplifies rounding."""
Results = Mapping[str, Result]


def _compute_cuda_graph_loss_error(results: Results) -> float:
    """Compute the largest relative difference between the early losses with and without a CUDA graph."""
    pairs = zip(results["accumulation-graph"]["losses"], results["accumulation"]["losses"], strict=True)
    errors = [abs(with_graph - without) / max(without, 1.0) for with_graph, without in pairs]
    if not all(map(math.isfinite, errors)):  # rounding does not explain a NaN, however late
        return math.inf
    return max(errors[:NUM_COMPARED_LOSSES])


def _do_graph_losses_agree(results: Results) -> bool | None:
    """Compare the losses with and without a CUDA graph; None unless both runs have finished."""
    if any(results.get(name, {}).get("status") != "measured" for name in COMPARED_RUNS):
        return None
    return _compute_cuda_graph_loss_error(results) <= GRAPH_TOLERANCE


def build_run_overrides(run: str, *, is_trial: bool) -> list[str]:
    """Build a run's training overrides.

    With `is_trial`, the number of micro-batches stays the same, but each holds one short sequence.
    """
    settings = {"model": "20m", "runtime": "gpu", "model.context_length": 1024, **RUN_OVERRIDES[run]}
    if is_trial:
        micro_batch_tokens = int(settings["training.micro_batch_size"]) * int(settings["model.context_length"])
        num_micro_batches = math.ceil(int(settings["training.batch_tokens"]) / micro_batch_tokens)
        context_length = 16
        settings |= {
            "model": "tiny",
            "model.context_length": context_length,
            "training.micro_batch_size": 1,
            "training.batch_tokens": num_micro_batches * context_length,
            "runtime": "cpu",
            "runtime.threads": 1,
            "runtime.cuda_graph": "false",
        }
    else:
        settings |= {"runtime.precision": "auto", "runtime.fit_micro_batch": "true"}  # for older and smaller GPUs
    return [f"{key}={value}" for key, value in settings.items()]


def run_suite(names: Sequence[str], *, records: Path, budget_minutes: float, is_trial: bool) -> int:
    """Run the steps in order, saving each result before the next step starts.

    Args:
        names: Steps to run, from `SUITE_STEPS`.
        records: File to append the results to. The Markdown summary is written to a new folder next to it.
        budget_minutes: Total time limit, without the checks of correctness. A step may take a third of it, or the
            protocol's limit if that is longer. Steps that would start after it are recorded as timed out.
        is_trial: Use a tiny model on the CPU.

    Returns:
        The exit code.

    Raises:
        TrainingError: The results cannot be written.
    """
    check_output_writable(records)
    output_dir = records.parent / "gpu_suite" / time.strftime("%Y-%m-%d_%H%M%S")
    output_dir.mkdir(parents=True, exist_ok=True)
    logger.info(f"output folder: {output_dir}")

    deadline = time.monotonic() + 60 * budget_minutes
    results: dict[str, Result] = {}
    for name in names:
        protocol = TRIAL_PROTOCOL if is_trial else FULL_PROTOCOL
        if name in COMPARED_RUNS:
            protocol = replace(protocol, window_seconds=math.inf)
        start_time = time.monotonic()
        remaining_seconds = deadline - start_time
        if name in CORRECTNESS_STEPS:
            remaining_seconds = max(CORRECTNESS_SECONDS, 60 * budget_minutes)
        elif name != "tuner":  # the tuner uses all remaining time
            step_seconds = max(protocol.limit_seconds, 60 * budget_minutes / 3)
            remaining_seconds = min(step_seconds, remaining_seconds)

        if name == "two-ranks" and not is_trial and (num_gpus := torch.cuda.device_count()) < 2:
            results[name] = {"status": "skipped", "reason": f"needs two GPUs, but found {num_gpus}"}
        elif remaining_seconds <= 0:
            results[name] = {"status": "time_out", "reason": f"the budget of {budget_minutes:g} minutes is used up"}
        elif name in COMMANDS:
            results[name] = _run_command(
                name, output_dir / f"{name}.txt", is_trial=is_trial, limit_seconds=remaining_seconds
            )
        else:
            overrides = build_run_overrides(name, is_trial=is_trial)
            run = MeasuredRun(compose_config(overrides), fits_memory=True)
            result = measure_runs({name: run}, replace(protocol, limit_seconds=remaining_seconds))[name]
            record = {"benchmark": "gpu_suite", "run": name, "overrides": overrides, **result}
            if "losses" in result:  # JSON has no NaN
                record["losses"] = [loss if math.isfinite(loss) else None for loss in result["losses"]]
            append_json_line(records, record)
            results[name] = result
        if name in CORRECTNESS_STEPS:
            deadline += time.monotonic() - start_time

        result = results[name]
        if "targets_per_second" in result:
            outcome = f"{result['targets_per_second']:,.0f} tokens/s"
        else:
            outcome = result["reason"]
        logger.info(f"{name}: {result['status']}, {outcome}")
        write_text(output_dir / "page.md", format_page(results, is_trial=is_trial))

    print(f"\n{format_page(results, is_trial=is_trial)}")
    accepted_statuses = ("measured", "skipped", *UNFINISHED_STATUSES)
    failed_steps = {name for name, result in results.items() if result["status"] not in accepted_statuses}
    failed_steps.discard("tuner")  # it also fails on a healthy GPU, as with too little time or a read-only home
    has_wrong_graph = _do_graph_losses_agree(results) is False
    return 1 if failed_steps or has_wrong_graph or _list_unfinished_checks(results) else 0


def _list_unfinished_checks(results: Results) -> list[str]:
    return [name for name in CORRECTNESS_STEPS if results.get(name, {}).get("status") in UNFINISHED_STATUSES]


def _run_command(name: str, output_path: Path, *, is_trial: bool, limit_seconds: float) -> Result:
    """Run a step's command with stdout redirected to a file, then print the file."""
    args = COMMANDS[name].format(minutes=limit_seconds / 60).split()
    if is_trial:
        args += TRIAL_ARGS[name].split()
    try:
        with output_path.open("w") as output:
            exit_code = subprocess.run([sys.executable, "-m", *args], stdout=output, timeout=limit_seconds).returncode
    except subprocess.TimeoutExpired:
        return {"status": "time_out", "reason": f"took longer than {limit_seconds:.0f} seconds"}
    finally:
        print(output_path.read_text(), end="")
    return {"status": "error" if exit_code else "measured", "reason": f"exit code {exit_code}"}


def format_page(results: Results, *, is_trial: bool) -> str:
    """Format a Markdown section with the command, the machine, the results of the checks and one row per run."""
    measured = {name: result for name, result in results.items() if result["status"] == "measured"}
    environments = [result["environment"] for result in measured.values() if "environment" in result]
    machine = _format_machine(environments[0]) if environments else ""
    trial_flag = " --trial" if is_trial else ""
    heading = f"`python -m llama_c4.tools.benchmark.gpu_suite{trial_flag}` on {machine}, {date.today()}."
    if is_trial:
        heading += " This is a smoke test; the numbers are meaningless."

    parity_status = results.get("parity", {}).get("status", "")
    parity_verdicts = {"measured": "agree", "error": "do not all agree"}
    parity = parity_verdicts.get(parity_status, "were not all compared")

    two_ranks = results.get("two-ranks", {"status": "skipped", "reason": "the step has not run"})
    ranks_verdicts = {"measured": "agree with one process", "error": "failed or differ from one process"}
    ranks_verdict = ranks_verdicts.get(two_ranks["status"], f"were not checked: {two_ranks['reason']}")

    graph_verdicts = {True: "agree", False: "disagree, so set runtime.cuda_graph=false", None: "were not compared"}
    graph_verdict = graph_verdicts[None if is_trial else _do_graph_losses_agree(results)]  # a CPU has no graphs

    lines = [
        heading,
        f"The implementations {parity} (`llama-c4 parity`).",
        f"The losses with and without a CUDA graph {graph_verdict}.",
        f"Two ranks {ranks_verdict} (`python -m llama_c4.tools.benchmark.two_ranks`).",
    ]
    if unfinished_checks := _list_unfinished_checks(results):
        lines.append(
            f"Correctness was not checked: {' and '.join(unfinished_checks)} did not finish. The cause may be a slow "
            "machine or a deadlock."
        )
    if late_steps := [name for name, result in results.items() if result["status"] == "time_out"]:
        if set(late_steps) & set(COMPARED_RUNS):  # the comparison needs both
            late_steps = list(dict.fromkeys([*COMPARED_RUNS, *late_steps]))
        lines.append(
            "Some steps ran out of time, as they may on a slow machine. Repeat them with "
            f"`--runs {' '.join(late_steps)}` and a larger `--budget-minutes`."
        )
    if large_steps := [name for name, result in results.items() if result["status"] == "device_memory"]:
        lines.append(f"The GPU has too little memory for {', '.join(large_steps)}.")
    if results.get("tuner", {}).get("status") == "error":
        lines.append("The tuner saved no `runtime=tuned`; see its error in the output. Training does not need it.")

    lines += ["", "| run | tokens/s | peak GiB | recompilations | host syncs per update |", "|---|--:|--:|--:|--:|"]
    for name, result in measured.items():
        if name in RUN_OVERRIDES:
            lines.append(_format_row(name, result))
    return "\n".join(lines) + "\n"


def _format_row(name: str, result: Result) -> str:
    peak_bytes = result.get("peak_memory_bytes")
    peak_gib = None if peak_bytes is None else peak_bytes / 2**30
    values = (result["targets_per_second"], peak_gib, result.get("recompilations"), result.get("host_syncs_per_update"))
    cells = [name]
    for value, format_spec in zip(values, (",.0f", ".1f", ".0f", ".2f"), strict=True):
        cells.append("–" if value is None else format(value, format_spec))
    return f"| {' | '.join(cells)} |"


def _format_machine(environment: Mapping[str, Any]) -> str:
    hardware = environment["hardware"]
    torch_version = environment["versions"]["torch"]
    gpu = hardware["gpu"]
    device = hardware["cpu"] if gpu is None else f"{gpu['name']}, driver {gpu['driver']}"
    return f"{device}, torch {torch_version}, {environment['precision']}"


def main() -> None:
    """Run the suite and print the Markdown summary."""
    parser = build_benchmark_parser(__doc__)
    parser.add_argument(
        "--runs", nargs="+", choices=SUITE_STEPS, default=SUITE_STEPS, metavar="RUN", help=", ".join(SUITE_STEPS)
    )
    parser.add_argument(
        "--records", type=parse_path, default=BENCHMARKS_FILE, metavar="FILE", help=f"default: {BENCHMARKS_FILE}"
    )
    parser.add_argument("--budget-minutes", type=float, default=10, metavar="M", help="limit the benchmarks' time")
    parser.add_argument("--trial", action="store_true", help="run a smoke test with a tiny model on the CPU")
    options = parser.parse_args()
    if not options.trial and not torch.cuda.is_available():
        parser.exit(2, f"torch {torch.__version__} found no CUDA device. Use --trial for a smoke test on the CPU.\n")

    names = list(options.runs)
    if options.trial:
        names = [name for name in names if name in RUN_OVERRIDES or name in TRIAL_ARGS]
    try:
        exit_code = run_suite(
            names, records=options.records, budget_minutes=options.budget_minutes, is_trial=options.trial
        )
    except TrainingError as error:
        parser.exit(error.exit_code, f"{error}\n")
    except KeyboardInterrupt:
        parser.exit(EXIT_INTERRUPTED, "interrupted; the finished steps are saved\n")
    parser.exit(exit_code)


if __name__ == "__main__":
    main()
