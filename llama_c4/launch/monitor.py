"""What sweeps and other work share: stages are submitted, and watched to their end unless they are to be left alone."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from llama_c4.config.formatting import counted, path_word
from llama_c4.launch.manifest import latest, num_submitted, read_manifest
from llama_c4.launch.settings.schema import FIELDS
from llama_c4.launch.stages import ENDED, GOOD, Cluster, SlotStatus, Stage, Tell
from llama_c4.runtime.stop_signals import EXIT_STOPPED


def follow(folder: Path, stages: Sequence[Stage], *, on: str, cluster: Cluster) -> list[SlotStatus]:
    """Submit stages and wait for them.

    Returns:
        How every slot ended; empty where `detach` leaves alone what has not.
    Raises:
        TrainingError: The scheduler refused.
    """
    before = num_submitted(folder)
    cluster.submit(folder, stages)
    new, total = num_submitted(folder) - before, sum(stage.num_slots for stage in stages)
    where, others = path_word(folder), "" if new == total else " (the others wait, run or are done)"
    ways = f"`llama-c4 jobs {where}` shows all, with --cancel it ends them"
    print(f"{new} of {counted(total, 'job')} submitted to {on}{others}; {ways}", flush=True)
    found = cluster.statuses(folder, stages)
    if not cluster.is_here and (kept := _kept(folder, stages, found)):
        way = f"`llama-c4 jobs {where} --cancel` and the same command submit them anew"
        print(f"jobs that have not ended keep {', '.join(kept)}; {way}", flush=True)
    is_over = all(status.state in ENDED for status in found)
    if not is_over and any(stage.resources.detach for stage in stages):
        cluster.leave(folder)
        return []
    try:
        cluster.wait(folder, stages, tell=lambda line: print(f"{on}: {line}", flush=True))
    except KeyboardInterrupt:
        ways = f"the same command watches them, llama-c4 jobs {where} --cancel ends them"
        print(f"the jobs that run go on; {ways}", file=sys.stderr)
        raise
    return cluster.statuses(folder, stages)


def _kept(folder: Path, stages: Sequence[Stage], found: Sequence[SlotStatus]) -> list[str]:
    """Settings that jobs were submitted with and that are others now."""
    known, wanted = read_manifest(folder), {stage.name: stage.resources for stage in stages}
    kept: dict[str, None] = {}
    for status in found:
        submission = latest(known, status.stage, status.slot)
        if submission is not None and status.state not in ENDED:
            old, new = submission.resources, wanted[status.stage]
            others = [key for key in FIELDS if key != "detach" and getattr(old, key) != getattr(new, key)]
            kept |= {old.describe(key): None for key in others}
    return list(kept)


def outcome(found: Sequence[SlotStatus]) -> tuple[int, list[SlotStatus]]:
    """The exit code (0, 1 where a slot failed, 75 where one was stopped), and the slots that failed."""
    bad = [status for status in found if status.state not in GOOD]
    stopped = [status for status in bad if status.state == "stopped"]
    failed = [status for status in bad if status.state != "stopped"]
    if stopped:
        print(f"{summary(stopped)}; the same command goes on", file=sys.stderr)
    return (EXIT_STOPPED if stopped else 1 if failed else 0), failed


def summary(statuses: Sequence[SlotStatus]) -> str:
    """How many slots stand how, such as `4 running, 1 failed, 1 succeeded`."""
    counts = Counter(status.state for status in statuses)
    return ", ".join(f"{count} {state}" for state, count in sorted(counts.items()))


class Changes:
    """Tells the summary when it is another one than before."""

    def __init__(self, tell: Tell) -> None:
        self._tell = tell
        self._last = ""

    def look(self, statuses: Sequence[SlotStatus]) -> None:
        now = summary(statuses)
        if now != self._last:
            self._last = now
            self._tell(now)
