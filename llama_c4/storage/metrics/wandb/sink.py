"""Log records to Weights & Biases through a subprocess (`process.py`).

A missing, slow, unreachable or killed W&B must not affect training. The run writes to a non-blocking pipe, and the
subprocess queues the records for as long as the server is unavailable. Any other error disables the sink with one
warning. `metrics.jsonl` has every record, and `rebuild_wandb` uploads it as a complete W&B run.

All attempts of a run share one W&B id. W&B drops records at steps that it has
already passed. Each record therefore has a unique, increasing step, and a record that is recomputed after a resume gets
its original step. Each offline attempt writes a separate `offline-run-*` folder, and `wandb sync` merges them.
"""

from __future__ import annotations

import dataclasses
import itertools
import json
import math
import os
import select
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.config.stored import load_config
from llama_c4.log import get_logger
from llama_c4.runtime.folder_lock import LOCK_FILE, is_locked
from llama_c4.storage.metrics.records import Record, read_history, select_scalars
from llama_c4.storage.metrics.wandb import process as wandb_process
from llama_c4.storage.metrics.wandb.process import SHUTDOWN_SECONDS
from llama_c4.storage.metrics.wandb.run_identity import (
    DEFAULT_PROJECT,
    REBUILT_SUFFIX,
    WandbRun,
    apply_settings,
    build_init_arguments,
    build_process_environment,
    drop_rejected_settings,
    load_run,
    read_mode,
    read_run,
    read_variable,
    save_rebuilt_run,
)

logger = get_logger(__name__)

CLOSE_SECONDS = 8.0
"""Time that a finishing run waits for W&B to flush."""
WARNING_SECONDS = 90.0
"""Time after which a run or an upload warns that it is still waiting for W&B."""
REBUILD_SECONDS = 600.0
"""Time that an upload waits for W&B, including any outage."""
FIRST_START_SECONDS = 15.0
"""Time that an upload first allows for the W&B run to start. wandb retries the id of a deleted run until that time is
up, and only then reports the server's answer.
"""
_DELETED_ANSWER = "was previously created and deleted"  # https://github.com/wandb/wandb/issues/10669
_MAX_REBUILT_IDS = 20
_MAX_PENDING_BYTES = 64 << 20
_READ_BYTES = 65_536


class UploadTimeoutError(TrainingError):
    """W&B did not finish an upload in time."""


class WandbSink:
    """Sends records to W&B. Never raises, and blocks only for a few seconds in `close`.

    Keys are "<kind>/<field>"; `global_step` is the update.
    """

    def __init__(
        self,
        run_dir: Path,
        run: WandbRun,
        *,
        config: Mapping[str, Any],
        count_records: Callable[[], int],
        message: Callable[[str], None],
        is_new: bool = False,
        system_metrics: bool = True,
        close_seconds: float = CLOSE_SECONDS,
    ) -> None:
        """Start the subprocess, which initializes the W&B run while training starts.

        Args:
            run_dir: The run folder; W&B's files go to its `wandb/` unless WANDB_DIR is set.
            run: The W&B run to log to.
            config: The run's config, which is logged to W&B.
            count_records: Returns the run's record count over all attempts, including the record being sent.
            message: Called once with a warning if W&B fails.
            is_new: True if no earlier attempt has logged to this W&B run.
            system_metrics: Let W&B sample the utilization of the machine and of this process.
            close_seconds: Time that `close` waits for W&B to flush.
        """
        self._run_dir = run_dir
        self._is_new = is_new
        self._is_sweep_trial = run.sweep_id is not None
        self._count_records = count_records
        self._message = message
        self._close_seconds = close_seconds
        self._pipe: WandbPipe | None = None
        self._warning_time = time.monotonic() + WARNING_SECONDS
        settings = {"x_disable_stats": not system_metrics, "x_stats_pid": os.getpid()}
        try:
            self._pipe = WandbPipe(build_init_arguments(run_dir, run, config) | {"settings": settings})
        except OSError as error:
            self._disable(f"its process cannot be started ({error.strerror})")

    def backfill(self) -> None:
        """Send the records of earlier attempts that W&B lacks, as after an outage or when it is enabled on resume."""
        try:
            if self._pipe is not None:
                self._pipe.put_history(read_history(self._run_dir), is_new=self._is_new)
        except (CheckpointError, OSError) as error:
            self._message(f"warning: W&B does not receive the records from before this resume: {error}")

    def write(self, record: Record) -> None:
        """Send a record, or drop it if W&B has failed."""
        if self._pipe is not None:
            self._pipe.put(build_log_item(record, self._count_records()))
            self._check_process()
        if self._pipe is not None and not self._pipe.has_started and time.monotonic() > self._warning_time:
            self._warning_time = math.inf
            self._message(
                f"warning: W&B has not responded for {WARNING_SECONDS:g} seconds. Records are queued until it does. "
                "On a machine without a network, use logging.wandb.mode=offline. A run that was deleted in W&B cannot "
                "resume there, but `llama-c4 wandb sync` uploads it under a new id."
            )

    def close(self, exit_code: int) -> None:
        """Send the exit code and wait briefly for W&B to finish. Idempotent."""
        if self._pipe is None:
            return
        self._pipe.put({"exit_code": exit_code})
        if self._is_sweep_trial and exit_code == 0:  # the sweep needs this loss to choose its next trial
            self._close_seconds = max(self._close_seconds, wandb_process.SHUTDOWN_SECONDS)
        self._pipe.finish(self._close_seconds)
        self._check_process()
        if self._pipe is not None and self._pipe.result is None:
            self._disable(f"it did not finish within {self._close_seconds:g} seconds after the run")
        self._pipe = None

    def _check_process(self) -> None:
        assert self._pipe is not None
        error = self._pipe.poll_error()
        if error is not None:
            self._disable(error)

    def _disable(self, reason: str) -> None:
        if self._pipe is not None:
            self._pipe.abandon()
            self._pipe = None
        self._message(
            f"warning: W&B logging is disabled: {reason}. Training is not affected, metrics.jsonl has every record, "
            "and `llama-c4 wandb sync` uploads it as a complete W&B run."
        )


class WandbPipe:
    """The pipe to a W&B subprocess. Only `wait` and `finish` block, and only up to their timeouts.

    Attributes:
        result: The subprocess's final report; None while it is running.
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        """Start the subprocess. Raises OSError on failure."""
        self.result: dict[str, Any] | None = None
        # -P: keeps the script's folder off sys.path, where our modules could shadow wandb's imports.
        command = [sys.executable, "-P", wandb_process.__file__]
        self._history = tempfile.TemporaryFile()  # noqa: SIM115 - closed with the subprocess's input
        # A separate session, so that Ctrl-C and job signals reach only the run, which then closes this pipe.
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,
            pass_fds=[self._history.fileno()],
            env=build_process_environment(),
        )
        assert self._process.stdin is not None and self._process.stdout is not None
        self._input = self._process.stdin
        self._output = self._process.stdout
        for pipe in (self._input, self._output):
            os.set_blocking(pipe.fileno(), False)
        self._pending = bytearray()
        self._received = b""
        self._pipe_error: str | None = None
        self.put(arguments)

    def put(self, item: Mapping[str, Any]) -> None:
        """Queue an item and write as much as the pipe accepts."""
        self._pending += json.dumps(item).encode() + b"\n"  # allows bare NaN, as wandb does
        self._flush()
        if len(self._pending) > _MAX_PENDING_BYTES:
            self._pipe_error = "it stopped accepting records"

    def put_history(self, records: Sequence[Record], *, is_new: bool) -> None:
        """Pass a run's first records in a file, so that they do not delay later ones in the pipe. Call at most once."""
        with self._history as file:
            for number, record in enumerate(records, start=1):
                item = build_log_item(record, number)
                file.write(json.dumps(item).encode() + b"\n")
            file.seek(0)  # the subprocess shares this offset
            self.put({"history": {"descriptor": file.fileno(), "is_new": is_new}})

    @property
    def has_started(self) -> bool:
        """Whether the last poll found that the W&B run has started."""
        return self._received.startswith(b"\n")

    def _flush(self) -> None:
        try:
            while self._pending:
                num_written = os.write(self._input.fileno(), self._pending)
                del self._pending[:num_written]
        except BlockingIOError:
            pass
        except OSError as error:
            self._pipe_error = f"its process has exited ({error.strerror})"
            self._pending.clear()

    def poll_error(self) -> str | None:
        """Return the reason why W&B cannot accept more records, or None."""
        exit_code = self._process.poll()  # poll first: if it has exited, its report is already in the pipe
        if self.result is None:
            with suppress(BlockingIOError):
                self._received += os.read(self._output.fileno(), _READ_BYTES)
                if self._received.endswith(b"}\n"):
                    self.result = json.loads(self._received)
        if self.result is not None:
            return self.result.get("failed")
        return self._pipe_error if exit_code is None else f"its process exited with code {exit_code}"

    def wait(self, seconds: float) -> bool:
        """Flush pending items and wait up to `seconds` for the final report. Return False if the time runs out.

        Stdin stays open, because closing it starts the subprocess's shutdown timer.
        """
        deadline = time.monotonic() + seconds
        while self._pending and self.poll_error() is None and time.monotonic() < deadline:
            select.select([], [self._input], [], 0.1)
            self._flush()
        while self.poll_error() is None and self.result is None:
            if time.monotonic() >= deadline:
                return False
            select.select([self._output], [], [], 0.1)
        return True

    def finish(self, seconds: float) -> None:
        """Wait up to `seconds` for the final report, which follows the item `exit_code`, and close stdin."""
        self.wait(seconds)
        self._input.close()
        self._history.close()
        if self.result is not None:
            self._process.wait()
            self._output.close()

    def abandon(self) -> None:
        """Close the pipes without waiting. The subprocess exits within a minute."""
        for file in (self._input, self._output, self._history):
            file.close()
        self._process.poll()


def rebuild_wandb(
    run_dir: Path,
    *,
    mode: Literal["online", "offline"],
    seconds: float = REBUILD_SECONDS,
    statistics: Record | None = None,
    summary: Mapping[str, float | None] | None = None,
    role: Mapping[str, str] | None = None,
) -> str:
    """Upload a run folder's records as one complete W&B run, regardless of what was logged during training.

    The id gets the suffix "-rebuilt", because W&B rejects steps that a run already has, or "-rebuilt-2" and so on if
    that run was deleted in W&B. The new run belongs to no sweep. Settings that the run's config leaves unset come from
    the environment, then from wandb.json.

    The upload then represents the folder in workspaces, unless the run is training, or the upload is offline and the
    run was logged online.

    Args:
        run_dir: The run folder.
        mode: online, or offline to write a folder for `wandb sync`.
        seconds: Maximum time to wait for the upload.
        statistics: Statistics across seeds, over the runs being rebuilt that share this run's configuration. Logged
            as the last record.
        summary: Values to add to the W&B summary, such as task scores.
        role: See `WandbRun.study`.
    Returns:
        The id of the W&B run.
    Raises:
        CheckpointError: The records are missing or corrupt.
        ConfigError: config.yaml is missing or cannot be read.
        TrainingError: W&B is not installed, or failed. An `UploadTimeoutError` if it took more than `seconds`.
    """
    was_training = is_locked(run_dir / LOCK_FILE)  # before the records are read, as it may end during the upload
    records = read_history(run_dir)
    settings = load_config(run_dir / "config.yaml").logging.wandb
    if (settings.mode, settings.project) == ("off", DEFAULT_PROJECT):  # older llama_c4 versions saved these as defaults
        settings = dataclasses.replace(settings, project=None)
    run = read_run(run_dir) or WandbRun(id=_read_run_id(run_dir), mode=mode)
    logged = load_run(run_dir, run_id=run.id)
    was_logged_online = logged is not None and logged.mode != "offline"
    run = apply_settings(run, settings)
    run = drop_rejected_settings(run)
    first_id = run.id + REBUILT_SUFFIX
    run = dataclasses.replace(run, id=first_id, mode=mode, sweep_id=None, parameters={})
    if role is not None:
        run = dataclasses.replace(run, study=dict(role))
    if statistics is not None:
        records.append(statistics)

    upload = partial(upload_records, run_dir, records=records, seconds=seconds, summary=summary)
    for next_number in itertools.count(2):
        try:
            upload(run, start_seconds=FIRST_START_SECONDS)
        except UploadTimeoutError:
            raise
        except TrainingError as error:
            if _DELETED_ANSWER in str(error) and next_number <= _MAX_REBUILT_IDS:
                logger.info(f"{run_dir}: {run.id} was deleted in W&B, so the upload gets a new id")
                run = dataclasses.replace(run, id=f"{first_id}-{next_number}")
                continue
            if _DELETED_ANSWER in str(error):
                raise
            upload(run)  # waits for a slow or unavailable server; any other error occurs again
        break

    is_partial = was_training or is_locked(run_dir / LOCK_FILE)
    if is_partial or (mode == "offline" and was_logged_online):
        return run.id
    try:
        save_rebuilt_run(run_dir, run)
    except TrainingError as error:
        logger.warning(f"{error}. The run is uploaded, but a workspace of this folder may not show it.")
    return run.id


def upload_records(
    run_dir: Path,
    run: WandbRun,
    records: Sequence[Record],
    *,
    seconds: float = REBUILD_SECONDS,
    summary: Mapping[str, float | None] | None = None,
    start_seconds: float = wandb_process.INIT_SECONDS,
) -> None:
    """Log a run folder's config and the given records to a W&B run, and wait until W&B has finished.

    Args:
        summary: Values to add to the summary. Without records, the W&B run keeps its state, such as `failed`.
        start_seconds: The timeout of `wandb.init`, after which the upload fails with wandb's error.
    Raises:
        TrainingError: W&B is not installed, or failed. An `UploadTimeoutError` if it took more than `seconds`.
    """
    # If the run folder is not writable, W&B would silently write its files to /tmp.
    if run.mode == "offline" and read_variable("dir") is None and not os.access(run_dir, os.W_OK):
        raise TrainingError(f"{run_dir} is not writable, but offline W&B files go there. Set WANDB_DIR or log online.")
    config = dataclasses.asdict(load_config(run_dir))
    arguments = build_init_arguments(run_dir, run, config)
    arguments["settings"] = {"init_timeout": start_seconds}
    if summary and not records:
        arguments["settings"]["x_update_finish_state"] = False

    pipe = WandbPipe(arguments)
    for number, record in enumerate(records, start=1):
        pipe.put(build_log_item(record, number))
    if summary:
        pipe.put({"summary": summary})
    pipe.put({"exit_code": 0})

    deadline = time.monotonic() + seconds
    if seconds > WARNING_SECONDS and not pipe.wait(WARNING_SECONDS):
        logger.warning(
            f"{run_dir}: W&B has not finished the upload after {WARNING_SECONDS:g} seconds. Waiting up to {seconds:g} "
            "seconds in total."
        )
    pipe.finish(deadline - time.monotonic())
    error = pipe.poll_error()
    if error is not None:
        pipe.abandon()
        raise TrainingError(f"{run_dir}: the W&B upload failed: {error}")
    if pipe.result is None:
        pipe.abandon()
        raise UploadTimeoutError(
            f"{run_dir}: the W&B upload timed out after {seconds:g} seconds. Check that this machine can reach the "
            "W&B server and that the run was not deleted there, and repeat the command."
        )


def build_log_item(record: Record, record_number: int) -> dict[str, Any]:
    """Build the subprocess's input for a record: its step and its scalars, named KIND/FIELD.

    The step is update + record_number, so it increases with every record. It also exceeds the steps logged by older
    llama_c4 versions, which used only the update. If the record has no `update` field, W&B assigns the next step.

    Args:
        record: The metric record.
        record_number: 1-based index of the record in the run.
    """
    update = record.get("update")
    values = select_scalars(record)
    if update is None:
        return {"step": None, "values": values}
    return {"step": update + record_number, "values": values | {"global_step": update}}


def _read_run_id(run_dir: Path) -> str:
    try:
        status = json.loads((run_dir / "status.json").read_bytes())
        return str(status["run_id"])
    except (OSError, ValueError, KeyError) as error:
        raise CheckpointError(f"{run_dir / 'status.json'} has no run_id ({error}). Expected a run folder.") from error


def update_summary(run_dir: Path, values: Mapping[str, float | None]) -> None:
    """Add values to the summary. Do nothing if the run has not logged to W&B, or WANDB_MODE disables it.

    They do not go to the history, because W&B's steps only increase: rows after the last step would make it drop the
    records of a resumed or extended run.

    Raises:
        TrainingError: The run is training, or W&B failed.
        UserError: A file of the run, or WANDB_MODE, is invalid.
    """
    run = read_run(run_dir)
    if run is None:
        return
    mode = read_mode() or run.mode
    if mode == "off":
        return
    if is_locked(run_dir / LOCK_FILE):
        raise TrainingError(f"{run_dir} is training, and its W&B run takes only one writer")
    # An offline process cannot read the earlier summary, so repeat it, or `wandb sync` could replace it.
    latest: dict[str, float] = {}
    for record in read_history(run_dir):
        latest.update(select_scalars(record))
    upload_records(run_dir, replace(run, mode=mode), [], summary={**latest, **values}, seconds=SHUTDOWN_SECONDS)
