"""The course of a run, from one start in its claimed folder to its result or the next start."""

from __future__ import annotations

import math
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, cast, final

import torch

from llama_c4.checkpoint.run_folder import RunFolder
from llama_c4.checkpoint.validation_sums import write_validation_sums
from llama_c4.config.errors import DivergedError, TrainingError, UserError
from llama_c4.config.formatting import counted
from llama_c4.config.schema import FullBatchConfig, RunConfig
from llama_c4.config.workers import num_workers
from llama_c4.data.cache import describe_cache
from llama_c4.data.loading.loader import BlockStream
from llama_c4.evaluation.probe import full_record
from llama_c4.metrics.console import GuardedStream, PlainSink, open_log
from llama_c4.metrics.records import to_strict
from llama_c4.metrics.sinks import FINAL, Display
from llama_c4.metrics.throughput import TrainingClock
from llama_c4.model.accounting import num_non_embedding, num_parameters
from llama_c4.model.language_model import LanguageModel
from llama_c4.model.ops.linear import cpu_multiplies_bfloat16
from llama_c4.optim.lr_schedule import lr_of, warmup_targets
from llama_c4.run.build import (
    Engine,
    micro_batch_size,
    micro_step_blocks,
    which_of,
)
from llama_c4.run.estimate import loss_form_of
from llama_c4.run.hydra.job import find_active_job
from llama_c4.run.hydra.job_logging import ProgressStream
from llama_c4.run.probes import Shared, Trained, probes_of
from llama_c4.run.samples import write_samples
from llama_c4.run.storage import build_logger, build_states, header_of, parts_of, weights_digest
from llama_c4.runtime.compilation import stopped_compilers
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.environment_record import environment
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.trainer.cuda_graphs import GraphedEngine, GraphedFullBatchEngine
from llama_c4.trainer.engine import Recorder
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.loop import train
from llama_c4.trainer.packed import PackedEngine
from llama_c4.trainer.reproducibility import make_sure
from llama_c4.trainer.sync import SyncEngine
from llama_c4.training_plan import Progress


@dataclass(frozen=True)
class ResumePoint:
    """What rank 0 tells the others before the first update.

    Attributes:
        state: The file from which the run goes on; None starts from the beginning.
    """

    state: Path | None


Phase = Callable[[str], AbstractContextManager[object]]
"""Name → context whose time is not training."""


@contextmanager
def memory_told(runtime: Runtime) -> Iterator[None]:
    """Raises TrainingError, with the way out, where the device has no memory left."""
    try:
        yield
    except torch.OutOfMemoryError as error:
        raise TrainingError(
            f"{runtime.device} has no memory left ({str(error).partition('. ')[0]}); a smaller "
            "training.micro_batch_size needs less, or evaluation.batch_size if this was an evaluation"
        ) from error


@final
class Run:
    """One start of a run in its claimed folder.

    Attributes:
        progress: Its counters.
        logger: Its records.
        states, store: What it continues from, and where its own states go.
        probes: What observes it.
    """

    def __init__(
        self,
        config: RunConfig,
        shared: Shared,
        stream: BlockStream,
        engine: Trained,
        folder: RunFolder,
        clock: TrainingClock,
        *,
        screen: Display | None,
        phase: Phase | None = None,
        recorder: Recorder | None = None,
        standalone: bool = False,
    ) -> None:
        """
        Args:
            config: Of this run.
            shared: Plan, cache, runtime, stop, validator.
            stream: The run's training stream.
            engine: What is saved and evaluated.
            folder: Claimed for this process.
            clock: Started with the process.
            screen: Where people look.
            phase: Context of saving; None takes the run's own.
            recorder: Is shown the updates of an engine that takes an observer, measures after them, and is saved.
            standalone: Whether this is the command's only run.
        """
        self.config, self.shared, self.folder = config, shared, folder
        self.plan, self.cache, self.runtime, self.stop = shared.plan, shared.cache, shared.runtime, shared.stop
        self.stream, self.engine, self.validator = stream, engine, shared.validator
        self.progress, self.recorder = Progress(), recorder
        self._is_finished = False
        if recorder is not None:
            cast("SyncEngine", engine).observer = recorder
        self.environment = environment(self.runtime)
        self._log = open_log(folder.path / "run.log", plan=self.plan, final_targets=shared.final_targets)
        displays: list[Display] = [self._log] if screen is None else [screen, self._log]
        if (active := find_active_job(folder.path)) is not None and active.settings.logging:
            displays.append(
                PlainSink(GuardedStream(ProgressStream()), plan=self.plan, final_targets=shared.final_targets)
            )
        self.logger = build_logger(
            config,
            shared,
            folder,
            clock,
            displays=displays,
            recorder=recorder,
            on_best=self._write_best,
            standalone=standalone,
        )
        if isinstance(engine, GraphedEngine | GraphedFullBatchEngine):
            engine.recorder.tell = self.logger.message
        self._header = header_of(config, shared, self.environment)
        self.states, self.store = build_states(
            config,
            shared,
            engine,
            folder,
            header=self._header,
            parts=parts_of(engine, self.progress, stream, self.logger, recorder),
            message=self.logger.message,
            saving=partial(phase or self.logger.phase, "saving"),
        )
        self.probes = probes_of(config, shared, engine, folder.path, recorder, self.logger.message)

    def complete(self) -> int:
        """Restore, train, evaluate and write the result; the folder's status says how it went."""
        code = 1
        try:
            with self.failures_told():
                try:
                    with self.logger.phase("startup"):
                        self._restore()
                        if isinstance(self.engine, FullBatchEngine):
                            self._make_sure(self.engine)
                    is_done = train(
                        cast("Engine", self.engine),
                        self.stream,
                        self.plan,
                        self.progress,
                        micro_batch_size=micro_step_blocks(self.config, self.runtime.ranks),
                        lr_of=lr_of(self.config.optim, self.config.lr_schedule, self.plan),
                        checkpoints=self.store,
                        logger=self.logger,
                        probes=self.probes,
                        stop=self.stop,
                    )
                except Stopped:  # nothing was done since the state that was restored
                    is_done = False
                code = self.finish() if is_done else self.stopped()
            return code
        finally:
            self.close(code)

    def close(self, code: int) -> None:
        """No state and no record comes any more."""
        self.store.close()
        self.logger.close(code)

    def _restore(self) -> None:
        """Go on from the furthest state, if there is one."""
        self.states.load_newest()
        loaded = self.states.loaded
        self.runtime.ranks.from_first(ResumePoint(None if loaded is None else loaded.path))
        self.begin()

    def _make_sure(self, engine: FullBatchEngine) -> None:
        """A full-batch run is exact or says why not."""
        trainer = self.config.trainer
        assert isinstance(trainer, FullBatchConfig)
        try:
            make_sure(
                engine,
                self.stream,
                self.plan,
                self.progress,
                micro_batch_size=self.config.training.micro_batch_size,
                run_dir=self.folder.path,
                rechecked=trainer.rechecked_micro_batches,
                is_deterministic=self.runtime.deterministic,
                # Of this rank alone: the others wait for it here and cannot be asked meanwhile.
                stop_requested=lambda: self.stop.reason is not None,
                tell=self.logger.message,
            )
        except Stopped:
            self.runtime.ranks.from_first(None)
            raise
        self.runtime.ranks.from_first((engine.calibration,))

    def begin(self) -> None:
        """A state was restored, or there was none: write down which, and say what follows."""
        self.states.drop_further()
        self.logger.begin(update=self.progress.update, targets=self._targets)
        if self.recorder is not None:
            self.recorder.begin(self.progress, self.logger.message, self.logger.show)
        self.logger.backfill()
        loaded = self.states.loaded
        digests = {} if loaded else {"initial_weights": weights_digest(self.engine)}
        if loaded is None or loaded.is_extended:
            digests["blocks"] = self.stream.digest(self.plan.total_blocks)
        self.folder.record_start(
            config_yaml=self._header.config,
            code_version=self._header.code_version,
            total_targets=self.plan.total_targets,
            resumed_from=None if loaded is None else loaded.path,
            update=self.progress.update,
            sequences=self.progress.sequences,
            machine_changes=() if loaded is None else loaded.machine_changes,
            is_extended=loaded is not None and loaded.is_extended,
            digests=digests,
        )
        self.folder.write_environment(
            self.environment
            | {
                "run_id": self.folder.run_id,
                "recipe_identity": self._header.recipe_identity,
                "cache_identity": self.cache.identity,
                "parameters": num_parameters(self.config.model),
                "non_embedding_parameters": num_non_embedding(self.config.model),
            }
        )
        self._announce()

    def _announce(self) -> None:
        parameters, workers = num_parameters(self.config.model), num_workers(self.config.topology)
        each = "" if workers is None else f"{counted(workers, 'worker')} of "
        self.logger.message(
            f"{self.folder.path}: {each}{parameters:,} parameters, {self.plan.total_targets:,} targets in "
            f"{counted(self.plan.num_updates, 'update')} and {counted(self.plan.num_epochs, 'epoch')}, on "
            f"{self.runtime.device} in {self.runtime.precision} with {counted(self.runtime.threads, 'thread')}"
        )
        for message in (*self.runtime.notes, self._fast_paths()):
            self.logger.message(message)
        fixed, total = self.config.data.fixed_tokens, self.plan.total_targets
        share = total / max(1, self.cache.train.num_tokens)
        reads = f"{100 * share:.3g}% of the training tokens once" if share <= 1 else f"them {share:.2f} times"
        if fixed is not None:
            reads = f"a fixed set, their first {fixed:,} targets, {total / fixed:.4g} times"
        self.logger.message(f"{describe_cache(self.cache)}; training reads {reads}")
        batch = self.plan.batch_blocks * self.plan.context_length
        warmup = warmup_targets(self.config.lr_schedule, batch_tokens=batch, total_targets=total)
        if 2 * warmup > total:
            inside = f"the run ends inside its warm-up, at {float(total / warmup):.0%} of the peak learning rate"
            most = f"the warm-up takes {float(warmup / total):.0%} of the run"
            way = "set a smaller lr_schedule.warmup_steps, or a larger budget"
            self.logger.message(f"{inside if warmup > total else most}; {way}")

    def _fast_paths(self) -> str:
        """What `auto` came to, in the words of the configuration."""
        config, runtime = self.config, self.runtime
        compiled = "false" if runtime.compile_mode is None else f"true ({runtime.compile_mode})"
        size = micro_batch_size(config, runtime.ranks)
        told = (
            f"micro-batches of {size} x {config.model.context_length}, runtime.compile={compiled}, "
            f"loss={loss_form_of(config, runtime.device.type)}, allocator={runtime.allocator}, mkl={runtime.mkl}"
        )
        if runtime.device.type == "cuda":
            told += f", cuda_graph={str(runtime.cuda_graph).lower()}"
        if num_workers(config.topology) is not None:
            told += f", batch_workers={str(runtime.batch_workers).lower()}"
        if runtime.device.type == "cpu" and runtime.precision == "float32" and cpu_multiplies_bfloat16():
            told += "; this CPU has bfloat16: runtime.precision=bfloat16 is faster, and another recipe"
        return told

    def finish(self) -> int:
        """The last update is done and final.pt written: evaluate the whole split, and write the result."""
        record: dict[str, Any] = {}
        sums = None
        if self.config.evaluation.full_at_end:
            try:
                with stopped_compilers(lambda: self.stop.requested), self.logger.phase(FINAL):
                    which = which_of(self.config.topology, self.config.evaluation)
                    record, sums = full_record(self.validator, self.engine, self.plan, self.progress, which=which)
            except Stopped:
                return self.stopped()
            self.logger.log_record(record)
        if sums is not None:
            write_validation_sums(self.folder.path, self.progress.update, sums)
        self._tell_shares()
        self.folder.write_result(to_strict(self._result(record)))
        self._status("finished")
        self._is_finished = True
        self.store.finish()
        self._write_samples()  # last: a kill in here must not cost the evaluation
        return 0

    def _write_samples(self) -> None:
        """Generate text samples. They are optional, so an error is only logged."""
        try:
            model, place = lambda: cast("LanguageModel", self.engine.evaluation_model()), self.folder.path
            write_samples(self.config, self.shared, model, place, update=self.progress.update)
        except (KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:  # a panic in the tokenizer's Rust code is not an Exception
            self.logger.message(f"warning: no text samples were generated: {type(error).__name__}: {error}")

    def _tell_shares(self) -> None:
        """How much was measured, and how much of the run's time each statistic took."""
        if self.recorder is None or not (seconds := self.recorder.seconds()):
            return
        elapsed = self.logger.elapsed_seconds
        shares = {f"share/{name}": value / elapsed for name, value in seconds.items()}
        told = {f"seconds/{name}": value for name, value in seconds.items()}
        head = {"kind": "dynamics_time", "update": self.progress.update, "rows": self.recorder.rows}
        self.logger.log_record(head | shares | told)

    def stopped(self) -> int:
        """A request to stop was met, with a state to go on from; the exit code."""
        if self.progress.update == self.plan.num_updates:
            self.store.rescue(self.progress)
        message = f"stopped by {self.stop.reason}; the same command continues"
        self._status("interrupted", message)
        self.logger.message(message)
        return self.stop.exit_code

    @contextmanager
    def failures_told(self) -> Iterator[None]:
        """The status says why a run ended early, whatever the reason.

        Raises:
            TrainingError: Also where the device had no memory left.
        """
        try:
            with memory_told(self.runtime):
                yield
        except BaseException as error:
            self.tell_failure(error)
            raise

    def tell_failure(self, error: BaseException) -> None:
        """Write into the folder why the run ended early; the terminal gets it from whoever catches the error."""
        if self._is_finished:
            return
        if isinstance(error, TrainingError):
            self._status("diverged" if isinstance(error, DivergedError) else "failed", str(error))
            self._log.message(str(error))
        elif isinstance(error, KeyboardInterrupt):
            self._status("interrupted", "interrupted at once; the same command continues from the last state")
        else:
            self._status("failed", f"{type(error).__name__}: {error}")
            is_known = isinstance(error, UserError)
            self._log.message(str(error) if is_known else "".join(traceback.format_exception(error)))

    def _status(self, state: Any, message: str = "") -> None:
        self.folder.write_status(
            state,
            update=self.progress.update,
            targets=self._targets,
            total_targets=self.plan.total_targets,
            message=message,
        )

    @property
    def _targets(self) -> int:
        """Prediction targets consumed."""
        return self.progress.sequences * self.plan.context_length

    def _write_best(self, record: dict[str, Any] | None) -> None:
        if record is not None:
            record = record | {"weights": self.store.weights_of(record["epoch"])}
        self.folder.write_best(record)

    def _diverged(self, record: dict[str, Any]) -> list[int]:
        """Workers that stand still, and those whose final loss is the first number of theirs that is not finite."""
        if not isinstance(self.engine, PackedEngine):
            return []
        losses = ((i, record.get(f"worker_{i:03d}_loss", 0.0)) for i in range(self.engine.num_workers))
        return sorted({*self.engine.diverged, *(i for i, loss in losses if not math.isfinite(loss))})

    def _result(self, record: dict[str, Any]) -> dict[str, Any]:
        measured = {name: record.get(name) for name in ("loss", "perplexity", "bits_per_byte", "num_targets")}
        return {
            "status": "finished",
            **measured,
            **{name: value for name, value in record.items() if name.startswith("worker_")},
            **({"diverged_workers": diverged} if (diverged := self._diverged(record)) else {}),
            "entropy_floor": self.cache.entropy_floor,
            "update": self.progress.update,
            "targets": self._targets,
            "total_targets": self.plan.total_targets,
            "training_seconds": self.logger.training_seconds,
            "elapsed_seconds": self.logger.elapsed_seconds,
            "best": None if self.logger.best is None else to_strict(self.logger.best),
            "recipe_identity": self._header.recipe_identity,
            "cache_identity": self.cache.identity,
            "num_parameters": num_parameters(self.config.model),
            "run": self.folder.path.name,
            "run_id": self.folder.run_id,
        }
