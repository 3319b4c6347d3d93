"""Finds the machine settings with which a recipe trains fastest here, and saves them as the preset `runtime=tuned`.

Every candidate has a process of its own and makes full updates of the recipe's batch. First all micro-batch sizes,
eager and compiled; then, where wanted, one further setting after another from the best so far, kept where it gains 2%.
Nothing that decides a run's numbers is touched. No torch in this process.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import yaml

from llama_c4.config.compose import compose_config
from llama_c4.config.errors import ConfigError, TrainingError
from llama_c4.config.fields import leaves
from llama_c4.config.formatting import counted, duration
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.schema import FullBatchConfig, RunConfig
from llama_c4.config.workers import dealt_workers, num_workers
from llama_c4.runtime.device_and_precision import kind_of_device
from llama_c4.runtime.hardware.cpu_cores import usable_cores
from llama_c4.runtime.stop_signals import EXIT_INTERRUPTED
from llama_c4.tuning.interleave import median_ratio
from llama_c4.tuning.measure import measure_runs
from llama_c4.tuning.preset import as_words, save_preset, words_with_preset
from llama_c4.tuning.protocol import MeasuredRun, Protocol
from llama_c4.tuning.records import (
    LARGEST_MEMORY_SHARE,
    Settings,
    Tried,
    add_record,
    check_records,
    machine_settings,
)

MICRO_BATCHES = (4, 8, 16, 32, 64, 128)
KEPT_TURNS = 3
"""As many times as the longest candidate took are kept of the time when the next one starts: two for the comparison of
the fastest with the run's own settings, one for a profile."""
GAIN = 1.02
"""What a further setting must gain to be kept; less is within the noise of three windows."""
FURTHER = ("cuda_graph", "attention", "loss", "batch_workers", "threads", "compile_mode")
"""Settings of `runtime` that are varied then, in all values of the schema; what compiles for minutes comes last."""
NEVER_THE_FASTEST = ("auto", "math", "reference")
"""Values that stand for another one, or are there to compare with."""
THREADS = (1, 2, 4, 8, 16)


def tune(
    overrides: Sequence[str],
    protocol: Protocol,
    *,
    further: bool,
    budget_minutes: float,
    tell: Callable[[Tried], None],
    begin: Callable[[Settings], None] = lambda settings: None,
) -> Tried:
    """Try candidates until all are done or the time is over.

    Args:
        overrides: The recipe, as for training.
        protocol: How each is measured.
        further: Vary more than micro-batch and compilation.
        budget_minutes: For all, with what follows; a candidate starts where they are enough for it (see `KEPT_TURNS`).
        tell: Told of each.
        begin: Told of each before it is measured.
    Returns:
        The fastest.
    Raises:
        ConfigError: The recipe is faulty.
        TrainingError: No candidate could be measured.
    """
    compose_config(overrides)
    end, longest, left_out = time.monotonic() + 60 * budget_minutes, 0.0, 0

    def attempt(settings: Settings) -> Tried | None:
        nonlocal longest, left_out
        start = time.monotonic()
        left = end - start - KEPT_TURNS * longest
        if left <= longest:
            left_out += 1
            return None
        begin(settings)
        tried = run_candidate(_with(overrides, settings), settings, _within(protocol, left))
        if tried.rate:
            longest = max(longest, time.monotonic() - start)
        tell(tried)
        return tried

    found = [tried for settings in _grid(overrides) if (tried := attempt(settings)) is not None]
    best = max(found, key=lambda tried: tried.rate, default=None)
    if best is None or not best.rate:
        reasons = sorted({f"{t.result['status']}: {t.result.get('reason', 'too much memory')}" for t in found})
        if not found:
            reasons = [f"--budget-minutes {budget_minutes:g} were over before the first; give it more"]
        raise TrainingError("no candidate could be measured" + "".join(f"\n  {reason}" for reason in reasons))
    for settings in _variations(best, overrides) if further else ():
        tried = attempt({**best.settings, **settings})
        if tried is not None and tried.rate > GAIN * best.rate:
            best = tried
    if left_out:
        print(f"{counted(left_out, 'other candidate')} not tried: --budget-minutes={budget_minutes:g} is too short")
    return best


def _within(protocol: Protocol, seconds: float) -> Protocol:
    """The protocol, with no more time than this for each candidate."""
    return replace(protocol, limit_seconds=min(protocol.limit_seconds, max(0.0, seconds)))


def _grid(overrides: Sequence[str]) -> Iterator[Settings]:
    """Micro-batches that an update can fill, eager and compiled; what matters most comes first, as the time may end.

    All others are compared with the run's own settings, which begin. Then comes the smallest: on a CPU they are the
    fastest, and the largest may take longer than all others. The second form, which there takes minutes to compile,
    waits for all sizes of the first. What is typed stays. Packed workers have no choice, and a full-batch run has its
    micro-batches in its recipe.
    """
    config, typed = compose_config(overrides), _typed(overrides)
    rows = config.training.batch_tokens // config.model.context_length
    usual = config.training.micro_batch_size
    first = min(usual, rows)
    sizes = [first, *(size for size in MICRO_BATCHES if size <= rows and size != first)]
    is_full_batch = isinstance(config.trainer, FullBatchConfig)
    if "training.micro_batch_size" in typed or dealt_workers(config.topology) > 1 or is_full_batch:
        sizes = [usual]
    compiles, is_fixed = config.runtime.compile, config.runtime.deterministic or "runtime.compile" in typed
    if compiles == "auto":  # where the device is open too, only torch could tell
        compiles = config.runtime.device == "cuda" and not config.runtime.deterministic
    forms = (compiles,) if is_fixed else (compiles, not compiles)
    for compiled in forms:
        for size in sizes:
            yield {"training.micro_batch_size": size, "runtime.compile": compiled}


def _variations(best: Tried, overrides: Sequence[str]) -> Iterator[Settings]:
    """One setting at a time, where it means something on this device and is another than the best one has."""
    typed, has_workers = _typed(overrides), num_workers(compose_config(overrides).topology) is not None
    now = best.result["environment"]
    device = now["device"].partition(":")[0]
    for name in FURTHER:
        key, values = f"runtime.{name}", [yaml.safe_load(word) for word in leaves()[f"runtime.{name}"][0].choices]
        if name == "threads":
            values = [number for number in THREADS if number <= usable_cores() and device == "cpu"]
        if key in typed or (name == "batch_workers" and not has_workers) or now.get(name, "") is None:
            continue
        for value in values:
            if value in NEVER_THE_FASTEST or value == now.get(name):
                continue
            with suppress(ConfigError):
                compose_config(_with(overrides, {**best.settings, "runtime.device": device, key: value}))
                yield {key: value}


def run_candidate(
    overrides: Sequence[str], settings: Settings, protocol: Protocol, profile: Path | None = None
) -> Tried:
    """Measure one candidate, which has a process of its own."""
    try:
        config = compose_config(overrides)
    except ConfigError as error:
        return Tried(settings, {"status": "settings", "reason": error.faults[0]})
    run = MeasuredRun(config, profile=profile, is_paced=True, memory_share=LARGEST_MEMORY_SHARE)
    found = measure_runs({"it": run}, protocol)["it"]
    return Tried(settings, found | {"machine_settings": machine_settings(config)})


def _typed(overrides: Sequence[str]) -> Collection[str]:
    """Keys that the user has set, which are not varied."""
    return read_overrides(overrides).values


def _with(overrides: Sequence[str], settings: Settings) -> list[str]:
    """The recipe with the settings of a candidate."""
    typed = _typed(overrides)
    return [*overrides, *as_words({key: value for key, value in settings.items() if key not in typed})]


def usual_of(found: Sequence[Tried], config: RunConfig) -> Tried | None:
    """The candidate with the settings that the run has anyway; None where that has no rate."""
    size = min(config.training.micro_batch_size, config.training.batch_tokens // config.model.context_length)
    for tried in found:
        compiles = config.runtime.compile
        if tried.rate and compiles == "auto":
            compiles = tried.result["environment"]["device"] != "cpu" and not config.runtime.deterministic
        if tried.rate and tried.settings == {"training.micro_batch_size": size, "runtime.compile": compiles}:
            return tried
    return None


def second_round(
    best: Tried, usual: Tried, overrides: Sequence[str], protocol: Protocol, *, write: Callable[[Tried], None]
) -> Tried:
    """Measure the fastest and the usual settings again, in turns: among many candidates the first is often a lucky one.

    Returns:
        The usual ones, unless the others are faster in this round too.
    """
    pair = {"best": best, "usual": usual}
    configs = {name: compose_config(_with(overrides, tried.settings)) for name, tried in pair.items()}
    again = measure_runs({name: MeasuredRun(config, is_paced=True) for name, config in configs.items()}, protocol)
    for name, tried in pair.items():
        write(Tried(tried.settings, again[name] | {"machine_settings": machine_settings(configs[name])}))
    if failed := [f"{name}: {result['status']}" for name, result in again.items() if result["status"] != "measured"]:
        print(f"not compared with the run's own settings: {', '.join(failed)}")
        return best
    gain = median_ratio(again["best"]["windows"], again["usual"]["windows"])
    print(f"in turns with the run's own settings ({' '.join(as_words(usual.settings))}): {gain:.2f}x as fast")
    return best if gain > 1 else usual


def run_benchmark(
    overrides: list[str],
    protocol: Protocol,
    *,
    further: bool,
    budget_minutes: float,
    records: Path,
    profile: Path | None,
) -> int:
    """The command `benchmark`: print and record every candidate, and save the best as `runtime=tuned`.

    Returns:
        0, or 130 after Ctrl-C, which takes the best so far.
    Raises:
        ConfigError: The recipe is faulty, or this machine has no such device.
        TrainingError: No candidate could be measured, or results cannot be written.
    """
    found: list[Tried] = []

    def write(tried: Tried) -> None:
        add_record(records, overrides, tried.settings, tried.result)

    def begin(settings: Settings) -> None:
        print(f"{_name(settings):50s} ", end="", flush=True)

    def tell(tried: Tried) -> None:
        found.append(tried)
        print(describe(tried), flush=True)
        write(tried)

    kind_of_device(compose_config(overrides).runtime.device)
    check_records(records, profile)
    end = time.monotonic() + 60 * budget_minutes
    overrides = [word for word in overrides if word != "runtime.compile=auto"]  # which leaves it open
    num = len(list(_grid(overrides)))
    first = f"{counted(num, 'candidate')}{' and variations of the best' if further else ''}, each some updates long"
    print(f"{first}; {duration(60 * budget_minutes)} at most for all (--budget-minutes)", flush=True)
    try:
        best = tune(overrides, protocol, further=further, budget_minutes=budget_minutes, tell=tell, begin=begin)
        usual = usual_of(found, compose_config(overrides))
        if usual is not None and usual is not best:
            in_turns = _within(protocol, (end - time.monotonic()) / 2)
            best = second_round(best, usual, overrides, in_turns, write=write)
    except KeyboardInterrupt:  # an hour may have gone into what is known by now
        if not any(tried.rate for tried in found):
            raise
        print(f"\ninterrupted: the fastest of the {len(found)} that were tried is taken")
        _keep(max(found, key=lambda tried: tried.rate), found, overrides, records)
        return EXIT_INTERRUPTED
    _keep(best, found, overrides, records)
    if profile is not None:
        short = replace(protocol, windows=1, updates=1)
        _profile(best, overrides, _within(short, end - time.monotonic()), profile)
    return 0


def _keep(best: Tried, found: Sequence[Tried], overrides: Sequence[str], records: Path) -> None:
    """Save the best as a preset, say how to train with it, and draw them all."""
    measured, targets = best.result["batch_tokens"], compose_config(overrides).training.batch_tokens
    if measured < targets:
        print(f"measured with updates of {measured:,} targets, as one of {targets:,} takes too long on this CPU")
    print("utilization: operations of the model a second, as a part of what one large matrix product reaches here")
    settings = {**best.result["machine_settings"], **best.settings, "runtime.tuned_for": best.result["tuned_for"]}
    path = save_preset(settings, rate=best.rate, command=shlex.join(["llama-c4", "benchmark", *overrides]))
    print(f"best: {' '.join(as_words(best.settings))}; saved as {path}; to train with it:")
    print(f"  llama-c4 train {shlex.join(words_with_preset(overrides))}")
    from llama_c4.tuning.figures import tuning_picture, write_picture  # matplotlib, which candidates do not need

    write_picture(records.with_name("benchmark.png"), tuning_picture(found))


def _profile(best: Tried, overrides: Sequence[str], protocol: Protocol, folder: Path) -> None:
    """Trace the best. Raises TrainingError where that fails."""
    profiled = run_candidate(_with(overrides, best.settings), best.settings, protocol, folder).result
    if profiled["status"] != "measured":
        raise TrainingError(f"--profile: {profiled['status']}: {profiled['reason']}")
    print(f"profile: {folder / 'trace.json'} (for chrome://tracing or ui.perfetto.dev), {folder / 'operators.txt'}")


def _name(settings: Settings) -> str:
    return " ".join(word.split(".", 1)[1] for word in as_words(settings))


def describe(tried: Tried) -> str:
    """What was found, for the line that begins with the settings."""
    found = tried.result
    if found["status"] != "measured":
        return f"{found['status']}: {found.get('reason', '')}"
    memory = "" if found["peak_memory_bytes"] is None else f"  {found['peak_memory_bytes'] / 2**30:.2f} GiB"
    refused = "" if tried.rate else "  too much memory"
    compiling = f", compiling {found['compile_seconds']:.1f} s" if found["compile_seconds"] else ""
    again = f", {found['recompilations']} recompilations" if found["recompilations"] else ""
    return (
        f"{found['targets_per_second']:>12,.0f} targets/s{memory}  {found['utilization']:.0%} utilization  "
        f"start {found['start_seconds']:.1f} s{compiling}{again}{refused}"
    )
