"""A pack: runs that differ only in what workers may differ in, trained in one process and written as ordinary runs.

Every run is a lane of one packed engine without mixing. It has its own folder, records, states and result, all as if it
had been started alone, so a pack needs no state of its own: it goes on from a position of which every lane has a state,
and any lane can be continued or extended alone.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, cast, final

from llama_c4.checkpoint.header import Position
from llama_c4.checkpoint.paths import state_files
from llama_c4.checkpoint.resume import positions
from llama_c4.checkpoint.run_folder import read_status, tell_finished
from llama_c4.config.errors import CheckpointError, DivergedError, TrainingError, UserError
from llama_c4.config.identity import run_folder
from llama_c4.config.packed_runs import pack_config
from llama_c4.config.schema import PackedConfig, RunConfig
from llama_c4.config.workers import data_seed, single
from llama_c4.data.loading.loader import BlockStream
from llama_c4.data.loading.worker_streams import SeparateStreams
from llama_c4.metrics.console import build_display
from llama_c4.metrics.pack_console import PackScreen
from llama_c4.metrics.records import Record
from llama_c4.metrics.throughput import TrainingClock
from llama_c4.optim.lr_schedule import lr_of
from llama_c4.run.build import check_tuning, packed_engine_of, set_up_run, stream_of
from llama_c4.run.data_checks import Prepared, cache_of
from llama_c4.run.estimate import plan_of
from llama_c4.run.hydra.job import start_job
from llama_c4.run.lifecycle import Run, memory_told
from llama_c4.run.memory_fit import apply_settings, check_memory
from llama_c4.run.probes import Shared, shared_of
from llama_c4.run.storage import claim
from llama_c4.run.train import run_training
from llama_c4.runtime.seeding import seed_global_generators
from llama_c4.runtime.stop_signals import Stop, StopRequest
from llama_c4.trainer.cuda_graphs import GraphedEngine
from llama_c4.trainer.engine import StepOutcome
from llama_c4.trainer.lanes import Lane
from llama_c4.trainer.loop import train
from llama_c4.trainer.packed import PackedEngine
from llama_c4.training_plan import Progress, Update


@dataclasses.dataclass(frozen=True)
class PackedRun:
    """One run of a pack.

    Attributes:
        label: What tells it from the others, for messages; unique in the pack.
        config: Its configuration, as alone.
        work: Its plan and tokens, if they are open already.
    """

    label: str
    config: RunConfig
    work: Prepared | None = None


def run_pack(jobs: Sequence[PackedRun], *, stop: Stop | None = None) -> dict[str, int]:
    """Train runs together to their end, or on from where they were stopped.

    Finished runs are left alone, and so are those that have diverged: started alone they would do it again. Runs that
    have no state at a common position, because one was continued alone, are not trained together but one after another.
    A run whose folder cannot be had is named, and the others go on.

    Args:
        jobs: Their configurations must fit into one pack (`config.packs.fits`).
        stop: Asks all of them to stop; None listens to signals.
    Returns:
        Label → exit code: 0 finished, 1 failed or diverged (its folder says why), 2 refused (the terminal was told), 75
        or 130 stopped.
    Raises:
        ConfigError, DataError, CheckpointError: The pack cannot start.
        TrainingError: It cannot go on; the folders say why.
    """
    codes: dict[str, int] = {}
    with ExitStack() as stack:
        minutes = jobs[0].config.training.stop_after_minutes
        if stop is None:
            stop = stack.enter_context(StopRequest(deadline_seconds=None if minutes is None else 60 * minutes))
        for together in _groups(_unended(jobs, codes)):
            if stop.requested:
                codes |= {job.label: stop.exit_code for job in together}
            elif len(together) == 1:
                codes[together[0].label] = _alone(together[0], stop)
            else:
                codes |= _together(together, stop)
    return {job.label: codes[job.label] for job in jobs}


def _unended(jobs: Sequence[PackedRun], codes: dict[str, int]) -> list[PackedRun]:
    """Those that are left to do, all of them startable; of the others the exit code is noted."""
    left = []
    for job in jobs:
        try:
            code = _ended(job.config, run_folder(job.config))
        except (UserError, TrainingError) as error:
            print(f"[{job.label}] {error}", file=sys.stderr)
            code = error.exit_code
        if code is None:
            left.append(job)
        else:
            codes[job.label] = code
    return left


def _ended(config: RunConfig, place: Path) -> int | None:
    """The exit code of a run with which nothing is to be done any more; None where it can be started."""
    if not place.exists():
        return None  # and it is not made before the run is known to be startable
    with claim(config, place) as folder:
        if folder.is_finished:
            tell_finished(place)
            return 0
        if read_status(place)["state"] == "diverged":
            print(f"{place}: has diverged; start it alone to try it again")
            return 1
        positions(place)  # whether its states can be read
        return None


def _groups(jobs: Sequence[PackedRun]) -> list[list[PackedRun]]:
    """Runs that can go on together: those that begin, and of the others those with a state at a common position.

    One of which no state is intact is alone, to be refused as it would be alone.
    """
    found = {job.label: set(positions(run_folder(job.config))) for job in jobs}
    fresh, started = [job for job in jobs if not found[job.label]], [job for job in jobs if found[job.label]]
    broken = [job for job in fresh if state_files(run_folder(job.config))]
    if broken:
        return [*([job] for job in broken), *_groups([job for job in jobs if job not in broken])]
    if started and not set.intersection(*(found[job.label] for job in started)):
        furthest: dict[Position, list[PackedRun]] = {}
        for job in started:
            furthest.setdefault(max(found[job.label]), []).append(job)
        return [*furthest.values(), *([fresh] if fresh else [])]
    return [group for group in (started, fresh) if group]


def _alone(job: PackedRun, stop: Stop) -> int:
    try:
        return run_training(job.config, work=job.work, stop=stop)
    except (UserError, TrainingError) as error:
        print(f"[{job.label}] {error}", file=sys.stderr)
        return error.exit_code


def _together(jobs: Sequence[PackedRun], stop: Stop) -> dict[str, int]:
    configs = [job.config for job in jobs]
    packed = pack_config(configs)
    work = jobs[0].work or Prepared(plan_of(configs[0]), cache_of(configs[0]))
    plan = work.plan
    with ExitStack() as stack:
        clocks = [TrainingClock() for _ in jobs]
        for clock in clocks:
            clock.pause()
        # The runs keep their micro-batch size: `plan_packs` chose how many of them fit with it.
        packed = apply_settings(packed, {"runtime.fit_micro_batch": False})
        packed, runtime = set_up_run(packed, folder=run_folder(configs[0]))
        check_tuning(configs[0], runtime)
        check_memory(packed, runtime)
        seed_global_generators(single(configs[0].runtime.seed))
        by_seed: dict[int, BlockStream] = {}
        for config in configs:
            seed = single(data_seed(config.runtime))
            if seed not in by_seed:
                by_seed[seed] = stream_of(config, work.cache, plan, runtime)
                stack.callback(by_seed[seed].close)
        streams = [by_seed[single(data_seed(config.runtime))] for config in configs]
        rates = [lr_of(config.optim, config.lr_schedule, plan) for config in configs]
        engine = packed_engine_of(
            packed,
            cast("PackedConfig", packed.topology),
            runtime,
            plan,
            lrs=lambda largest, update: [rate(update) for rate in rates],
        )
        if isinstance(engine, GraphedEngine):
            engine.recorder.tell = print
        folders = [stack.enter_context(claim(config, run_folder(config))) for config in configs]
        shared = shared_of(packed.evaluation, work, runtime, stop)
        for config, folder in zip(configs, folders, strict=True):
            stack.enter_context(start_job(config, folder.path))
        final_targets = len(jobs) * shared.final_targets
        screen = build_display(configs[0].logging.progress, stream=sys.stdout, plan=plan, final_targets=final_targets)
        pack_screen = None if screen is None else PackScreen(screen, [job.label for job in jobs])
        pack = _Pack(shared, engine, rates)
        for worker, (job, stream, folder, clock) in enumerate(zip(jobs, streams, folders, clocks, strict=True)):
            display = None if pack_screen is None else pack_screen.lane(job.label)
            lane = Lane(engine, worker)
            run = Run(job.config, shared, stream, lane, folder, clock, screen=display, phase=pack.phase)
            pack.add(job.label, run, lane)
        return pack.complete(SeparateStreams(streams))


@final
class _LaneRun:
    """A run in the pack, until it ends."""

    def __init__(self, label: str, run: Run, lane: Lane) -> None:
        self.label, self.run, self.lane, self.probes = label, run, lane, run.probes

    def follow(self, progress: Progress) -> Progress:
        """The lane's own counters, where the pack stands; what was measured of this lane alone stays known."""
        observed = max(self.run.progress.observed, progress.observed)
        self.run.progress.load_state_dict(progress.state_dict() | {"observed": observed})
        return self.run.progress


class _AllEnded(Exception):
    """No lane is left."""


@final
class _Pack:
    """The lanes of an engine; to the loop it is checkpoints, logger and probe at once."""

    def __init__(self, shared: Shared, engine: PackedEngine, rates: Sequence[Callable[[Update], float]]) -> None:
        """
        Args:
            shared: What the runs have in common.
            engine: Of all lanes.
            rates: For every lane update → its learning rate, as alone.
        """
        self._shared, self._engine, self._rates = shared, engine, rates
        self._live: list[_LaneRun] = []
        self._codes: dict[str, int] = {}

    def add(self, label: str, run: Run, lane: Lane) -> None:
        """The run of the next worker."""
        self._live.append(_LaneRun(label, run, lane))

    def complete(self, stream: SeparateStreams) -> dict[str, int]:
        """Restore, train, evaluate and write the results. Returns label → exit code."""
        try:
            with memory_told(self._shared.runtime):
                is_done = self._train(stream)
        except _AllEnded:
            return self._codes
        except DivergedError as error:
            for one in list(self._live):
                self._end(one, error.exit_code, DivergedError(error.workers[one.lane.worker]))
            return self._codes
        except BaseException as error:
            for one in list(self._live):
                self._end(one, 1, error, is_told=True)
            raise
        for one in list(self._live):
            try:
                with one.run.failures_told():
                    code = one.run.finish() if is_done else one.run.stopped()
            except TrainingError as error:
                code = error.exit_code
            self._end(one, code)
        return self._codes

    def _train(self, stream: SeparateStreams) -> bool:
        progress = Progress()
        with self.phase("startup"):
            self._restore(progress)
        return train(
            self._engine,
            stream,
            self._shared.plan,
            progress,
            micro_batch_size=self._live[0].run.config.training.micro_batch_size,
            lr_of=lambda update: max(rate(update) for rate in self._rates),
            checkpoints=self,
            logger=self,
            probes=[self],
            stop=self._shared.stop,
        )

    def _restore(self, progress: Progress) -> None:
        """All lanes go on from the furthest position of which each has an intact state, or begin."""
        found = [set(positions(one.run.folder.path)) for one in self._live]
        common = set.intersection(*found)
        while common:
            if all(one.run.states.load_at(max(common)) for one in self._live):
                progress.load_state_dict(self._live[0].run.progress.state_dict())
                progress.observed = min(one.run.progress.observed for one in self._live)
                break
            common.remove(max(common))
        if any(found) and not common:
            names = ", ".join(str(one.run.folder.path) for one in self._live)
            raise CheckpointError(f"{names}: have no intact state in common any more; start them one by one")
        for one in self._live:
            one.run.begin()

    def _end(self, one: _LaneRun, code: int, error: BaseException | None = None, *, is_told: bool = False) -> None:
        """The run leaves the pack; its folder says why, and the terminal too unless that is told of all at once."""
        if error is not None:
            one.run.tell_failure(error)
            if not is_told:
                print(f"[{one.label}] {error}", file=sys.stderr)
        one.run.close(code)
        self._codes[one.label] = code
        self._live.remove(one)

    # --- logger -------------------------------------------------------------------------------------------------------

    def log_update(self, progress: Progress, update: Update, outcome: StepOutcome, lr: float) -> None:
        """To every lane its part; one that has just diverged ends as it would alone, without a record of the update."""
        for one in list(self._live):
            k = one.lane.worker
            if k in outcome.diverged:
                self._end(one, 1, DivergedError(outcome.diverged[k]))
            else:
                one.run.logger.log_update(
                    one.follow(progress), update, one.lane.outcome_of(outcome), self._rates[k](update)
                )

    def log_record(self, record: Record) -> None:
        """What `measure` found, to the lane it was found of."""
        for one in self._live:
            for own in record["lanes"].get(one.label, []):
                one.run.logger.log_record(own)

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Time inside is training of no lane, whichever it is spent on."""
        with ExitStack() as stack:
            for one in self._live:
                stack.enter_context(one.run.logger.phase(name))
            yield

    # --- probe --------------------------------------------------------------------------------------------------------

    def due(self, update: Update) -> bool:
        """Whether a lane's probes are due; they are for all at once."""
        return any(probe.due(update) for one in self._live for probe in one.probes)

    def measure(self, engine: object, progress: Progress) -> dict[str, Any]:
        """Measure every lane that has not been measured here; one that fails ends alone."""
        found: dict[str, list[Record]] = {}
        for one in list(self._live):
            if one.run.progress.observed < progress.update:
                try:
                    records = [probe.measure(cast("Any", one.lane), progress) for probe in one.probes]
                    found[one.label] = [record for record in records if record is not None]
                except TrainingError as error:
                    self._engine.diverged.add(one.lane.worker)
                    self._end(one, error.exit_code, error)
        if not self._live:
            raise _AllEnded
        return {"lanes": found}

    # --- checkpoints --------------------------------------------------------------------------------------------------

    def save_if_due(self, progress: Progress, update: Update) -> None:
        """What the policy wants of every lane."""
        for one in self._live:
            one.run.store.save_if_due(one.follow(progress), update)

    def rescue_if_due(self, progress: Progress) -> None:
        """All at once, or the lanes would have no position in common."""
        for one in self._live:
            one.run.store.raise_failure()
        if any(one.run.store.is_rescue_due for one in self._live):
            self._settle()
            for one in self._live:
                one.run.store.begin_rescue(one.follow(progress))

    def rescue(self, progress: Progress) -> None:
        """A rolling state of every lane."""
        self._settle()
        for one in self._live:
            one.run.store.rescue(one.follow(progress))

    def _settle(self) -> None:
        """All lanes have the last position before one gets the next: a lane keeps two."""
        for one in self._live:
            one.run.store.settle()

    def save_final(self, progress: Progress) -> None:
        """The end of every lane."""
        for one in self._live:
            one.run.store.save_final(one.follow(progress))
