"""A slot in the process that computes it, whatever the cluster: what it is to do, how it ends, what it leaves written.

Whoever starts a slot gives (call, folder, stage, slot) and nothing else. A record is written when the slot begins and
when it ends, so that the files alone tell how it went.
"""

from __future__ import annotations

import dataclasses
import importlib
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError, DivergedError, TrainingError, UserError
from llama_c4.config.formatting import now
from llama_c4.launch.manifest import Submission, latest, read_manifest
from llama_c4.launch.paths import SlotPlace, SlotRecord, planned_slots, read_record, write_record
from llama_c4.launch.stages import SlotState
from llama_c4.runtime.code_version import source_sha256
from llama_c4.runtime.stop_signals import EXIT_INTERRUPTED, EXITS_OF_STOPPED


@dataclass(frozen=True)
class Ending:
    """How a start of a slot ended: its state, why, and the exit code of its process."""

    state: SlotState
    reason: str = ""
    code: int = 0


@dataclass(frozen=True)
class Start:
    """One start of a slot.

    Attributes:
        record: As it was written at the beginning.
    """

    place: SlotPlace
    submission: Submission
    record: SlotRecord

    def write(self, ending: Ending) -> None:
        """Write down how it ended."""
        write_record(self.place, dataclasses.replace(self.record, state=ending.state, reason=ending.reason))


def begin(folder: Path, stage: str, slot: int, *, job: str | None, device: int | None = None) -> Start:
    """Find out what a slot belongs to, and write down that it runs.

    Raises:
        CheckpointError: The folder holds no submission of it.
    """
    place = SlotPlace(Path(folder), stage, slot)
    submission = latest(read_manifest(place.folder), stage, slot)
    if submission is None:
        raise CheckpointError(f"{folder}: its manifest has no slot {slot} of {stage}; submit it first")
    before = read_record(place)
    record = SlotRecord(
        state="running",
        submission=submission.name,
        starts=1 + (0 if before is None else before.starts),
        job=job,
        device=device,
        host=socket.gethostname(),
        pid=os.getpid(),
        time=now(),
    )
    write_record(place, record)
    return Start(place, submission, record)


def was_cancelled(place: SlotPlace) -> bool:
    """Whether somebody cancelled a slot before it began."""
    record, submission = read_record(place), latest(read_manifest(place.folder), place.stage, place.slot)
    is_of_now = record is not None and submission is not None and record.submission == submission.name
    return is_of_now and record is not None and record.state == "cancelled"


def perform(start: Start) -> Ending:
    """Do what the slot is for. No exception gets past: each becomes an ending, and its message is printed."""
    place = start.place
    try:
        planned = planned_slots(place)
        if planned is not None and place.slot >= planned:
            return Ending("skipped", "not needed by its stage")
        refused = changed_code(start.submission)
        if refused:
            print(refused, file=sys.stderr)
            return Ending("failed", refused, UserError.exit_code)
        if minutes := start.submission.resources.timeout_min:
            timer = threading.Timer(60 * minutes, _stop_at_time_limit, [start.submission])
            timer.daemon = True
            timer.start()
        function_named(start.submission.call)(place.folder, place.stage, place.slot)
    except SystemExit as stop:
        return _ending_of_code(stop.code)
    except KeyboardInterrupt:
        return Ending("stopped", "interrupted", EXIT_INTERRUPTED)
    except DivergedError as error:
        print(error, file=sys.stderr)
        return Ending("diverged", str(error), error.exit_code)
    except (UserError, TrainingError) as error:
        print(error, file=sys.stderr)
        return Ending("failed", str(error), error.exit_code)
    except Exception as error:
        traceback.print_exc()
        return Ending("failed", f"{type(error).__name__}: {error}", 1)
    return Ending("succeeded")


def _stop_at_time_limit(submission: Submission) -> None:
    print(f"{submission.resources.describe('timeout_min')}: time limit reached", flush=True)
    os.kill(os.getpid(), signal.SIGTERM)


def _ending_of_code(code: object) -> Ending:
    if code in EXITS_OF_STOPPED:
        return Ending("stopped", "stopped by a signal or deadline; it goes on from its last state", int(str(code)))
    if code in (None, 0):
        return Ending("succeeded")
    return Ending("failed", f"exit code {code}", code if isinstance(code, int) and 0 < code < 256 else 1)


def function_named(call: str) -> Callable[..., Any]:
    """The function of `module:function`."""
    module, name = call.split(":")
    function: Callable[..., Any] = getattr(importlib.import_module(module), name)
    return function


def changed_code(submission: Submission) -> str:
    """Why a job must not start with the code as it is now; empty where it may. A change that is allowed is printed."""
    if source_sha256() == submission.code:
        return ""
    text = f"the code of llama_c4 is not the one that {submission.name} was submitted with"
    if submission.resources.code_change == "refuse":
        setting = submission.resources.describe("code_change")
        return f"{text}, and {setting}. Restore the code, or repeat the command to resume with the new code"
    print(f"{text}; going on with what is here", flush=True)
    return ""
