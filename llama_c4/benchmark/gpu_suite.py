"""All that needs one GPU, in under ten minutes: is it right, how fast is it, and which settings are the fastest.

    python -m llama_c4.benchmark.gpu_suite

First `llama-c4 parity` compares the ways to compute, then come the runs that the project has aims for, the forms of the
output head beside those of others, and with the time that is left `llama-c4 benchmark`, which saves what wins as
`runtime=tuned`. Random tokens, nothing to prepare or to download. Each step has processes of its own with a time limit,
and is written down at once: as a line of the records or a file beside them, and in a page for the documentation.

`--trial` takes the same path with a tiny model on a CPU, where nothing is tuned; its numbers mean nothing.

Exit codes: 0; 1 where a step has no result or failed; 2 where there is no GPU; 130 after Ctrl-C.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import date
from pathlib import Path
from typing import Any, final

import torch

from llama_c4.config.compose import compose_config
from llama_c4.config.errors import TrainingError
from llama_c4.runtime.atomic_io import append_json_line, write_text
from llama_c4.runtime.stop_signals import EXIT_INTERRUPTED
from llama_c4.tuning.interleave import Result
from llama_c4.tuning.measure import measure_runs
from llama_c4.tuning.protocol import MeasuredRun, Protocol
from llama_c4.tuning.records import RECORDS, check_records

MEASURED = Protocol(warmup=20, windows=3, updates=50, is_real=False, limit_seconds=180)
TRIAL = Protocol(warmup=2, windows=1, updates=1, is_real=False, limit_seconds=180)
ACCUMULATION = {"model.context_length": 512, "training.batch_tokens": 11 * 4 * 512, "training.micro_batch_size": 4}
PACKED: dict[str, str | int] = {"topology": "packed4_awc", "training.batch_tokens": 128 * 1024}
RUNS: Mapping[str, Mapping[str, str | int]] = {
    "20m": {"training.batch_tokens": 128 * 1024, "training.micro_batch_size": 128},
    "packed-4": {**PACKED, "training.micro_batch_size": 32},
    "accumulation-graph": {**ACCUMULATION, "runtime.cuda_graph": "true"},
    "accumulation": {**ACCUMULATION, "runtime.cuda_graph": "false"},
    "90m": {"model": "90m", "training.batch_tokens": 32 * 1024, "training.micro_batch_size": 32},
    "packed-8": {**PACKED, "topology.num_workers": 8, "training.micro_batch_size": 16},
}
"""Name → overrides beside those of `overrides_of`; what matters most comes first."""
COMMANDS = {
    "parity": "llama_c4 parity --skip transformers",
    "output-head": "llama_c4.benchmark.output_head",
    "tuner": "llama_c4 benchmark model=20m runtime=gpu training.micro_batch_size=128 runtime.compile=true --tune "
    "--warmup 10 --updates 20 --budget-minutes {minutes:.1f}",
}
"""Name → module and its words."""
TRIAL_WORDS = {
    "parity": "--skip compiled runtime.device=cpu runtime.threads=1",
    "output-head": "--device cpu --rows 64 --vocabulary 256 --rounds 1",
}
STEPS = ("parity", *RUNS, "output-head", "tuner")
Results = Mapping[str, Result]


@final
@dataclass(frozen=True)
class Aim:
    """A number that is to be reached.

    Attributes:
        what: Name and unit.
        value: Finds it in the results of what was measured. Raises KeyError where a run that it needs is none of them.
        bound: What it is held against.
        is_least: Whether the bound is the least that is wanted, or the most.
        form: How the number is written.
        published: The best number of the reference system, on a GH200.
    """

    what: str
    value: Callable[[Results], float | None]
    bound: float
    is_least: bool
    form: str = ",.0f"
    published: float | None = None

    def row(self, measured: Results, *, is_trial: bool) -> str:
        """Name, value, bound, verdict, and what others reach."""
        value = None
        with suppress(KeyError):
            value = self.value(measured)
        shown, verdict = "–", "not measured"
        if value is not None:
            is_reached = value >= self.bound if self.is_least else value <= self.bound
            shown, verdict = format(value, self.form), "trial" if is_trial else "reached" if is_reached else "missed"
        aim = f"{'≥' if self.is_least else '≤'} {self.bound:{self.form}}"
        theirs = "" if self.published is None else format(self.published, self.form)
        return f"| {self.what:48s} | {shown:>9s} | {aim:>11s} | {verdict:12s} | {theirs:>9s} |"


def _rate(run: str, *, against: str | None = None) -> Callable[[Results], float]:
    """Targets per second, or how many times those of another run."""
    return lambda found: found[run]["targets_per_second"] / (found[against]["targets_per_second"] if against else 1)


def _graph_losses_apart(found: Results) -> float:
    """The largest relative difference of a loss with a CUDA graph to that of the same run without one."""
    pairs = zip(found["accumulation-graph"]["losses"], found["accumulation"]["losses"], strict=True)
    return max(abs(with_graph / without - 1) for with_graph, without in pairs)


def _largest(key: str) -> Callable[[Results], float | None]:
    """Of all runs that have this number."""
    return lambda found: max((run[key] for run in found.values() if run.get(key) is not None), default=None)


AIMS = (
    Aim("20m, 128 × 1024 targets an update: targets/s", _rate("20m"), 1.9e6, True, published=1.842e6),
    Aim("its memory: GiB", lambda r: r["20m"]["peak_memory_bytes"] / 2**30, 12, False, ".1f", 20.5),
    Aim("90m, 32 × 1024 targets an update: targets/s", _rate("90m"), 513e3, True, published=513e3),
    Aim("packed-4 against one model, same batch", _rate("packed-4", against="20m"), 0.98, True, ".2f", 0.98),
    Aim("packed-8 against one model, same batch", _rate("packed-8", against="20m"), 0.96, True, ".2f", 0.93),
    Aim("20m, 11 × (4 × 512) as a CUDA graph: targets/s", _rate("accumulation-graph"), 900e3, True, published=854e3),
    # Here the host is what counts. Theirs are updates of one micro-step.
    Aim("the same without a graph: targets/s", _rate("accumulation"), 187e3, True, published=187e3),
    # Over 170 updates in bfloat16, whose sums have no fixed order; `parity` holds the first ones closer.
    Aim("largest relative difference of their losses", _graph_losses_apart, 0.01, False, ".1e"),
    Aim("recompilations after the warm-up, most of a run", _largest("recompilations"), 0, False),
    Aim("times that an update lets the host wait, most", _largest("host_syncs_per_update"), 0, False, ".2f"),
)


def overrides_of(run: str, *, is_trial: bool) -> list[str]:
    """As for training; a trial has as many micro-batches of one short sequence each."""
    words = {"model": "20m", "runtime": "gpu", "model.context_length": 1024, **RUNS[run]}
    if is_trial:
        targets = int(words["training.micro_batch_size"]) * int(words["model.context_length"])
        batch = {"training.batch_tokens": int(words["training.batch_tokens"]) // targets * 16}
        words |= {"model": "tiny", "model.context_length": 16, "training.micro_batch_size": 1, **batch}
        words |= {"runtime": "cpu", "runtime.threads": 1, "runtime.cuda_graph": "false"}
    return [f"{key}={value}" for key, value in words.items()]


def run_suite(names: Sequence[str], *, records: Path, budget_minutes: float, is_trial: bool) -> int:
    """Take steps, and write each down before the next one starts.

    Args:
        names: Of `STEPS`.
        records: File that the results are added to; the page gets a folder of its own beside it.
        budget_minutes: After them nothing is measured any more.
        is_trial: Take a tiny model.
    Returns:
        The exit code.
    Raises:
        TrainingError: Results cannot be written.
    """
    check_records(records)
    place = records.parent / "gpu_suite" / time.strftime("%Y-%m-%d_%H%M%S")
    place.mkdir(parents=True, exist_ok=True)
    print(f"page and tables: {place}", flush=True)
    end = time.monotonic() + 60 * budget_minutes
    results: dict[str, Result] = {}
    for name in names:
        protocol = TRIAL if is_trial else MEASURED
        left = end - time.monotonic()
        if name != "tuner":  # which tries candidates as long as there is time
            left = min(protocol.limit_seconds, left)
        if left <= 0:
            results[name] = {"status": "time_out", "reason": f"the {budget_minutes:g} minutes are over"}
        elif name in COMMANDS:
            results[name] = _run_command(name, place / f"{name}.txt", is_trial=is_trial, limit_seconds=left)
        else:
            overrides = overrides_of(name, is_trial=is_trial)
            run = MeasuredRun(compose_config(overrides))
            found = measure_runs({name: run}, replace(protocol, limit_seconds=left))[name]
            append_json_line(records, {"benchmark": "gpu_suite", "run": name, "overrides": overrides, **found})
            results[name] = found
        found = results[name]
        rate = f"{found['targets_per_second']:,.0f} targets/s" if "targets_per_second" in found else found["reason"]
        print(f"{name}: {found['status']}, {rate}", flush=True)
        write_text(place / "page.md", page(results, is_trial=is_trial))
    print(f"\n{page(results, is_trial=is_trial)}")
    return int(any(result["status"] != "measured" for result in results.values()))


def _run_command(name: str, told: Path, *, is_trial: bool, limit_seconds: float) -> Result:
    """Let a command write its own table into a file, and show it."""
    words = COMMANDS[name].format(minutes=limit_seconds / 60).split()
    if is_trial:
        words += TRIAL_WORDS[name].split()
    try:
        with told.open("w") as output:
            code = subprocess.run([sys.executable, "-m", *words], stdout=output, timeout=limit_seconds).returncode
    except subprocess.TimeoutExpired:
        return {"status": "time_out", "reason": f"longer than {limit_seconds:.0f} seconds"}
    finally:
        print(told.read_text(), end="")
    return {"status": "error" if code else "measured", "reason": f"exit code {code}"}


def page(results: Results, *, is_trial: bool) -> str:
    """A section in Markdown: the machine, the command, whether the numbers are right, and a row for each aim."""
    measured = {name: result for name, result in results.items() if result["status"] == "measured"}
    machine = next((_machine(found["environment"]) for found in measured.values() if "environment" in found), "")
    agreement = {"measured": "agree", "error": "do not all agree"}
    parity = agreement.get(results.get("parity", {}).get("status", ""), "were not all compared")
    lines = [
        f"`python -m llama_c4.benchmark.gpu_suite{' --trial' * is_trial}` on {machine}, {date.today()}."
        + " These numbers mean nothing." * is_trial,
        f"The ways to compute {parity} (`llama-c4 parity`).",
        "",
        "| | llama_c4 | aim on an H200 | verdict | reference system, GH200 |",
        "|---|---:|---:|---|---:|",
        *(aim.row(measured, is_trial=is_trial) for aim in AIMS),
    ]
    return "\n".join(lines) + "\n"


def _machine(environment: Mapping[str, Any]) -> str:
    hardware, torch_version = environment["hardware"], environment["versions"]["torch"]
    card = hardware["gpu"]
    place = hardware["cpu"] if card is None else f"{card['name']}, driver {card['driver']}"
    return f"{place}, torch {torch_version}, {environment['precision']}"


def main() -> None:
    """Measure, and print the page."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", nargs="+", choices=STEPS, default=STEPS, metavar="RUN", help=", ".join(STEPS))
    parser.add_argument("--records", type=Path, default=RECORDS, metavar="FILE", help=f"default: {RECORDS}")
    parser.add_argument("--budget-minutes", type=float, default=9.5, metavar="M", help="for all together")
    parser.add_argument("--trial", action="store_true", help="the same path with a tiny model on the CPU")
    options = parser.parse_args()
    if not options.trial and not torch.cuda.is_available():
        parser.exit(2, f"torch {torch.__version__} sees no CUDA device here; --trial takes the same path on a CPU\n")
    names = [name for name in options.runs if not options.trial or name in RUNS or name in TRIAL_WORDS]
    try:
        code = run_suite(names, records=options.records, budget_minutes=options.budget_minutes, is_trial=options.trial)
    except TrainingError as error:
        parser.exit(error.exit_code, f"{error}\n")
    except KeyboardInterrupt:
        parser.exit(EXIT_INTERRUPTED, "interrupted; what is done is written down\n")
    parser.exit(code)


if __name__ == "__main__":
    main()
