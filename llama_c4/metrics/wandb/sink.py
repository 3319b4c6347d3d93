"""Weights & Biases as a view of the records, through a process of its own (`wandb_process`).

W&B can be away, slow, unreachable or killed; a run must not notice. The run writes to a pipe without ever waiting, and
the first fault ends the view with one message that says what happened and how to fill the gap: `metrics.jsonl` has
every record, and `rebuild_wandb` makes one whole W&B run of it.

A run has one id over all its starts, and W&B leaves out what comes at a step that the run has passed. So every record
has a step of its own, above that of the record before, over all starts; one that is computed again after a kill has its
old step. Every offline start makes a piece of its own (an `offline-run-*` folder), and `wandb sync` joins them.
"""

from __future__ import annotations

import dataclasses
import json
import os
import select
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, cast

from llama_c4.config.compose import load_config
from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.metrics.wandb import process as wandb_process
from llama_c4.metrics.records import Record
from llama_c4.metrics.scalars import read_history, select_scalars
from llama_c4.metrics.wandb.environment import build_process_environment, read_variable
from llama_c4.metrics.wandb.run_identity import DEFAULT_PROJECT, WandbRun, apply_settings, build_init_arguments, read_run

CLOSE_SECONDS = 8.0
"""How long the end of a run waits for W&B to write what is left."""
REBUILD_SECONDS = 600.0
_PENDING_BYTES = 64 << 20
_READ_BYTES = 65_536


class WandbSink:
    """Passes records to W&B; never raises and never waits, but at the end for a few seconds.

    Keys are "<kind>/<field>"; `global_step` is the update.
    """

    def __init__(
        self,
        run_dir: Path,
        run: WandbRun,
        *,
        config: Mapping[str, Any],
        written: Callable[[], int],
        message: Callable[[str], None],
        is_new: bool = False,
        close_seconds: float = CLOSE_SECONDS,
    ) -> None:
        """Start the process; it asks W&B for a run while training begins.

        Args:
            run_dir: The run folder; W&B's files go to its `wandb/` unless WANDB_DIR is set.
            written: Counts the records of the run, over all starts, with the one that is being passed on.
            message: Told once what went wrong.
            is_new: Whether no earlier attempt has logged to this W&B run.
        """
        self._run_dir = run_dir
        self._is_new = is_new
        self._is_sweep_point = run.sweep_id is not None
        self._written = written
        self._message = message
        self._close_seconds = close_seconds
        self._feed: Feed | None = None
        try:
            self._feed = Feed(build_init_arguments(run_dir, run, config))
        except OSError as error:
            self._give_up(f"its process cannot be started ({error.strerror})")

    def backfill(self) -> None:
        """Send the records of earlier attempts to a W&B run that starts in the middle of training."""
        if self._feed is not None and self._is_new:
            for number, record in enumerate(read_history(self._run_dir), start=1):
                self._feed.put(log_item(record, number))

    def write(self, record: Record) -> None:
        """Pass a record on; it is dropped once W&B has failed."""
        if self._feed is not None:
            self._feed.put(log_item(record, self._written()))
            self._look()

    def close(self, exit_code: int) -> None:
        """Pass the end on and wait a few seconds at most; a second time does nothing."""
        if self._feed is None:
            return
        self._feed.put({"exit_code": exit_code})
        if self._is_sweep_point and exit_code == 0:  # the search needs this loss to choose its next point
            self._close_seconds = max(self._close_seconds, wandb_process.FAREWELL_SECONDS)
        self._feed.finish(self._close_seconds)
        self._look()
        if self._feed is not None and self._feed.answer is None:
            self._give_up(f"it was not done {self._close_seconds:g} seconds after the run")
        self._feed = None

    def _look(self) -> None:
        assert self._feed is not None
        fault = self._feed.fault()
        if fault is not None:
            self._give_up(fault)

    def _give_up(self, reason: str) -> None:
        if self._feed is not None:
            self._feed.abandon()
            self._feed = None
        self._message(
            f"W&B is left out from here on: {reason}; the run itself is not touched, metrics.jsonl has every record, "
            f"and `llama-c4 wandb-sync` makes a whole W&B run of it"
        )


class Feed:
    """The pipe to a W&B process. Nothing here blocks but `finish`, and that not longer than it is told.

    Attributes:
        answer: What the process has said at its end; None while it goes on.
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        """Start the process. Raises OSError when that is impossible."""
        self.answer: dict[str, Any] | None = None
        # -P: the folder of the script holds our modules, which are no libraries of wandb's.
        command = [sys.executable, "-P", wandb_process.__file__]
        # A session of its own: Ctrl-C and signals to the job's processes are for the run, which then closes this.
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,
            env=build_process_environment(),
        )
        assert self._process.stdin is not None and self._process.stdout is not None
        self._input, self._output = self._process.stdin, self._process.stdout
        for pipe in (self._input, self._output):
            os.set_blocking(pipe.fileno(), False)
        self._pending = bytearray()
        self._said = b""
        self._broken: str | None = None
        self.put(arguments)

    def put(self, item: Mapping[str, Any]) -> None:
        """Queue an item and write what the pipe takes."""
        self._pending += json.dumps(item).encode() + b"\n"  # NaN as wandb writes it itself
        self._push()
        if len(self._pending) > _PENDING_BYTES:
            self._broken = "it does not take records any more"

    def _push(self) -> None:
        try:
            while self._pending:
                del self._pending[: os.write(self._input.fileno(), self._pending)]
        except BlockingIOError:
            pass
        except OSError as error:
            self._broken = f"its process is gone ({error.strerror})"
            self._pending.clear()

    def fault(self) -> str | None:
        """Why W&B can take no more, or None."""
        code = self._process.poll()  # before listening: what it said at its end is then there to be read
        if self.answer is None:
            self._listen()
        if self.answer is not None:
            return self.answer.get("failed")
        return self._broken if code is None else f"its process ended with code {code}"

    def _listen(self) -> None:
        try:
            self._said += os.read(self._output.fileno(), _READ_BYTES)
        except BlockingIOError:
            return
        if self._said.endswith(b"\n"):
            self.answer = json.loads(self._said)

    def finish(self, seconds: float) -> None:
        """Write what is pending, end the input and wait for the answer, so many seconds at most."""
        deadline = time.monotonic() + seconds
        while self._pending and self.fault() is None and time.monotonic() < deadline:
            select.select([], [self._input], [], 0.1)
            self._push()
        self._input.close()
        while self.answer is None and self.fault() is None and time.monotonic() < deadline:
            select.select([self._output], [], [], 0.1)
        if self.answer is not None:
            self._process.wait()
            self._output.close()

    def abandon(self) -> None:
        """Let go of the process: its input ends, and it ends itself within a minute."""
        self._input.close()
        self._output.close()
        self._process.poll()


def rebuild_wandb(
    run_dir: Path,
    *,
    mode: Literal["online", "offline"],
    seconds: float = REBUILD_SECONDS,
    study: Record | None = None,
) -> str:
    """Make one whole W&B run of a run folder's records, whatever became of the pieces that were logged on the way.

    Its id is that of the run with "-rebuilt": W&B does not take steps again that a run already has. It belongs to no
    sweep. Settings that the run's config leaves unset come from the environment, then from wandb.json.

    Args:
        mode: online, or offline for a piece to be uploaded with `wandb sync`.
        study: What the runs that are rebuilt together say of the run's recipe; the last record.
    Returns:
        The id of the W&B run.
    Raises:
        CheckpointError: There are no records, or a line of them is damaged.
        ConfigError: config.yaml is missing or cannot be read.
        TrainingError: W&B is not installed, or failed.
    """
    records = read_history(run_dir)
    settings = load_config(run_dir / "config.yaml").logging.wandb
    if (settings.mode, settings.project) == ("off", DEFAULT_PROJECT):  # defaults, as earlier releases stored them
        settings = dataclasses.replace(cast("Any", settings), project=None)
    run = apply_settings(read_run(run_dir) or WandbRun(id=_run_id_of(run_dir), mode=mode), settings)
    run = dataclasses.replace(run, id=f"{run.id}-rebuilt", mode=mode, sweep_id=None, parameters={})
    upload_records(run_dir, run, records if study is None else [*records, study], seconds=seconds)
    return run.id


def upload_records(
    run_dir: Path, run: WandbRun, records: Sequence[Record], *, seconds: float = REBUILD_SECONDS
) -> None:
    """Log a run folder's config and the given records to a W&B run, and wait until W&B has finished.

    Raises:
        TrainingError: W&B is not installed, or failed.
    """
    # W&B would silently leave its files in /tmp.
    if run.mode == "offline" and read_variable("dir") is None and not os.access(run_dir, os.W_OK):
        raise TrainingError(f"{run_dir}: may not be written, and W&B's files belong there; set WANDB_DIR, or go online")
    feed = Feed(build_init_arguments(run_dir, run, dataclasses.asdict(cast("Any", load_config(run_dir)))))
    for number, record in enumerate(records, start=1):
        feed.put(log_item(record, number))
    feed.put({"exit_code": 0})
    feed.finish(seconds)
    fault = feed.fault() or (None if feed.answer else f"it was not done after {seconds:g} seconds")
    if fault is not None:
        feed.abandon()
        raise TrainingError(f"{run_dir}: no whole W&B run was made of it: {fault}")


def log_item(record: Record, number: int) -> dict[str, Any]:
    """A record as a line for the process: its numbers, under the kind's name.

    Args:
        number: Of the record among those of the run, from 1. With the update, which never falls, it makes a step that
            rises with every record, and above all steps of starts by versions that took the update alone. A record
            without an update gets the next step from W&B.
    """
    update = record.get("update")
    values = select_scalars(record)
    if update is None:
        return {"step": None, "values": values}
    return {"step": update + number, "values": values | {"global_step": update}}


def _run_id_of(run_dir: Path) -> str:
    try:
        return str(json.loads((run_dir / "status.json").read_bytes())["run_id"])
    except (OSError, ValueError, KeyError) as error:
        raise CheckpointError(f"{run_dir / 'status.json'}: has no run_id ({error}); name a run folder") from error
