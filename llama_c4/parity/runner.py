"""The command `parity`: train a few updates in every way that this machine can, and print how far they are apart."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cache
from typing import Literal

from llama_c4.config.compose import compose_config
from llama_c4.config.errors import ConfigError, DivergedError
from llama_c4.config.schema import RunConfig, SpeedrunConfig
from llama_c4.parity.cases import ALLOWED, PLAIN, ROWS, SEQUENCES, UPDATES, WORKERS, Differences, Row
from llama_c4.parity.trace import Trace, joined, trace_losses
from llama_c4.parity.transformers_engine import their_engine_of
from llama_c4.run.build import engine_of, micro_batch_size, set_up_run
from llama_c4.runtime.compilation import CompilationError
from llama_c4.runtime.device_and_precision import kind_of_device

KEYS = ("model", "optim", "runtime=", "runtime.device=", "runtime.precision=", "runtime.threads=")
"""Overrides that the command takes; its rows set the others."""
FORMAT = "{:26s} {:12s} {:10s} {:>8s} {:>8s} {:>8s} {:>8s}   {:24s} {}"


def run_parity(overrides: Sequence[str], *, skip: Collection[str] = ()) -> int:
    """Print a line for every row.

    Args:
        overrides: Of model, optimizer, device, precision.
        skip: Groups of rows to leave out.
    Returns:
        0, or 1 if a row exceeds its bounds, crashes or does not compile.
    Raises:
        ConfigError: An override is faulty, or none of this command.
    """
    if odd := [word for word in overrides if not word.startswith(KEYS)]:
        way = f"parity takes {', '.join(KEYS)}; its rows set the rest, leave it out"
        raise ConfigError(*(f"{word}: {way}" for word in odd))
    print(FORMAT.format("what", "against", "in", "loss", "gradient", "tensor", "weights", "allowed", "ok"), flush=True)
    paths, outcomes = _Paths(overrides), Counter[str]()
    for row in ROWS:
        if row.group in skip:
            outcomes["skipped"] += 1
            continue
        line, outcome = _compare(row, paths)
        print(line, flush=True)
        outcomes[outcome] += 1
    print("numbers: relative differences over two updates, and the largest that rounding explains: docs/numerics.md")
    print(", ".join(f"{outcomes[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped")))
    return min(1, outcomes["failed"])


def _compare(row: Row, paths: _Paths) -> tuple[str, Literal["passed", "failed", "skipped", "unbounded"]]:
    """Run both sides of a row, and return its output line and outcome."""
    try:
        if row.kind == "full_size":
            row = replace(row, base=(*row.base, *paths.list_full_size_overrides()))
        found, against = paths.way(row), paths.reference(row)
    except CompilationError as error:  # not an optional feature: compilation is the default on a GPU
        return f"{row.what:26s} {row.against:12s} NO: {error} (--skip {row.group} omits this row)", "failed"
    except ConfigError as error:
        return f"{row.what:26s} {row.against:12s} cannot run here: {error.faults[0]}", "skipped"
    except (DivergedError, RuntimeError) as error:  # one kernel that is broken here does not hide what others do
        reason = (str(error).strip() or type(error).__name__).splitlines()[0]
        return f"{row.what:26s} {row.against:12s} NO: {reason}", "failed"
    differences = found.differences(against)
    cells = (row.what, row.against, against.precision, *(f"{d:.1e}" for d in differences))
    if not row.is_bounded:
        return FORMAT.format(*cells, "for information", ""), "unbounded"
    allowed = _allowed(row, against)
    is_within = all(d <= most for d, most in zip(differences, allowed, strict=True))
    line = FORMAT.format(*cells, " ".join(f"{most:.0e}" for most in allowed), "yes" if is_within else "NO")
    return line, "passed" if is_within else "failed"


def _allowed(row: Row, against: Trace) -> Differences:
    # Norms and rotary tables of transformers are float32 in a float64 model too.
    theirs_in_float64 = row.kind == "transformers" and against.precision == "float64"
    return ALLOWED["float32" if theirs_in_float64 else against.precision]


class _Paths:
    """Both sides of a row; what several rows are held against is computed once."""

    def __init__(self, overrides: Sequence[str]) -> None:
        self._overrides = overrides
        own = [*([] if any(word.startswith("model=") for word in overrides) else ["model=tiny"]), *overrides]
        batch = SEQUENCES * compose_config(own).model.context_length
        budget = [f"training.batch_tokens={batch}", f"training.micro_batch_size={SEQUENCES}"]
        budget += [f"training.total_updates={UPDATES}", f"training.epoch_updates={UPDATES}"]
        usual = ["data=markov", "lr_schedule=constant", "lr_schedule.warmup_steps=1", "runtime.precision=float32"]
        self._common = [*budget, *usual, *own]
        self._plain = cache(lambda base, worker: trace_losses(self._config(*base), worker=worker))
        self._plain((), 0)  # what keeps this from running is a mistake, and not that of a row

    def list_full_size_overrides(self) -> list[str]:
        """Describe one real micro-batch of the chosen model (default: 20m); a Llama is cut to two layers.

        Raises:
            ConfigError: The device is a CPU, where this takes minutes and training does not compile by default.
        """
        model = [] if any(word.startswith("model=") for word in self._overrides) else ["model=20m"]
        if kind_of_device(self._config().runtime.device).type != "cuda":
            raise ConfigError("it needs a GPU")
        config, runtime = set_up_run(compose_config([*model, "data=markov", *self._overrides, "runtime.compile=true"]))
        size = micro_batch_size(config)
        has_fixed_depth = isinstance(config.model, SpeedrunConfig) or config.model.window_blocks is not None
        return [
            *model,
            *([] if has_fixed_depth else ["model.num_layers=2"]),
            f"training.micro_batch_size={size}",
            f"training.batch_tokens={size * config.model.context_length}",
            f"runtime.precision={runtime.precision}",
        ]

    def reference(self, row: Row) -> Trace:
        """What the row is held against."""
        return joined([self._plain(row.base, i) for i in range(WORKERS if row.kind == "workers" else 1)])

    def way(self, row: Row) -> Trace:
        """What the row is about. Raises ConfigError where this machine cannot compute it."""
        if row.kind == "workers":
            return trace_losses(self._config("topology=identity", f"topology.num_workers={WORKERS}", *row.changed))
        config = self._config(*row.base, *row.changed)
        return trace_losses(config, build=their_engine_of if row.kind == "transformers" else engine_of)

    def _config(self, *words: str) -> RunConfig:
        """Of several words for a key the last one counts."""
        return compose_config(list({word.partition("=")[0]: word for word in (*self._common, *PLAIN, *words)}.values()))
