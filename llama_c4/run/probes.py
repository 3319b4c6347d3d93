"""Build the probes that the training loop runs between updates, and the objects that they share.

They evaluate the model, compare its training and evaluation forward passes, and record training dynamics.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache as cache_result
from pathlib import Path
from typing import cast

import numpy as np

from llama_c4.config.schema import EvaluationConfig, RunConfig, TopologyConfig
from llama_c4.config.validation.rules import list_measured_dynamics, measures_micro_batches
from llama_c4.data.cache import TokenCache
from llama_c4.data.fixed_set import FixedSetStream
from llama_c4.data.loading.indexed_sequences import InMemorySequences
from llama_c4.data.loading.loader import SequenceStream
from llama_c4.data.loading.sharding import RankStream
from llama_c4.dynamics.estimators.token_losses import token_losses
from llama_c4.dynamics.objective import ProbeSet
from llama_c4.dynamics.passes import LOCAL_PASSES, DistributedPasses, Passes
from llama_c4.dynamics.probe_sets import spread_set
from llama_c4.dynamics.recording.files import DynamicsFiles, has_dynamics_files
from llama_c4.dynamics.recording.micro_batches import MicroBatchObserver
from llama_c4.dynamics.recording.progress import ResumeState
from llama_c4.dynamics.recording.recorder import DynamicsRecorder, RunContext
from llama_c4.model.language_model import LanguageModel
from llama_c4.run.build import is_batch_whole_set, resolve_micro_batch_size
from llama_c4.run.checks.data import RunInputs
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.runtime.progress_counter import count_progress
from llama_c4.runtime.stop_signals import Stop
from llama_c4.storage.metrics.records import Record
from llama_c4.storage.metrics.throughput import TrainingClock
from llama_c4.trainer.engine import Engine, Probe
from llama_c4.trainer.evaluation.probe import (
    ForwardConsistencyProbe,
    ForwardPasses,
    SubsetProbe,
    TrainingSampleProbe,
    ValidationScope,
)
from llama_c4.trainer.evaluation.validation import Validator, choose_subset
from llama_c4.training_plan import Progress, TrainingPlan, Update


@dataclass(frozen=True)
class SharedContext:
    """The objects that all runs in one process share.

    Attributes:
        final_targets: The number of tokens that the final evaluation predicts, or 0 if it is disabled.
    """

    plan: TrainingPlan
    cache: TokenCache
    runtime: Runtime
    stop: Stop
    validator: Validator
    final_targets: int


def build_shared_context(
    evaluation: EvaluationConfig, inputs: RunInputs, runtime: Runtime, stop: Stop
) -> SharedContext:
    """Build the validator, which a stop request interrupts, and bundle it with the plan, cache and runtime."""
    validator = Validator(
        inputs.cache,
        evaluation,
        context_length=inputs.plan.context_length,
        runtime=runtime,
        stop_requested=lambda: stop.requested,
    )
    final_targets = inputs.cache.validation.num_targets if evaluation.full_at_end else 0
    return SharedContext(inputs.plan, inputs.cache, runtime, stop, validator, final_targets)


def select_validated_models(topology: TopologyConfig, evaluation: EvaluationConfig) -> ValidationScope:
    """Select which models to validate.

    A packed run validates the mean of its workers' weights, and also each worker if `evaluation.per_worker` is set. If
    the workers are independent (no gossip averaging), only the individual workers are validated.
    """
    are_independent = topology.has_independent_workers
    return ValidationScope(mean_model=not are_independent, per_worker=are_independent or evaluation.per_worker is True)


def build_evaluation_probes(
    topology: TopologyConfig, evaluation: EvaluationConfig, shared: SharedContext
) -> list[Probe]:
    """Build the evaluation probes, which all ranks run."""
    models = select_validated_models(topology, evaluation)
    probes: list[Probe] = [SubsetProbe(shared.validator, shared.plan, models)]
    if evaluation.sampled_train_tokens is not None:
        probes.append(TrainingSampleProbe(shared.validator, shared.plan, models))
    return probes


def build_rank_zero_probes(
    config: RunConfig,
    shared: SharedContext,
    engine: Engine,
    run_dir: Path,
    recorder: DynamicsRecorder | None,
    log: Callable[[str], None],
) -> list[Probe]:
    """Build the probes that only rank 0 runs, in execution order. They follow the evaluation probes.

    Args:
        run_dir: The folder for the probes' files.
        log: Receives the probes' messages for the user.
    """
    probes: list[Probe] = []
    if config.evaluation.forward_tolerance is not None:
        context_length = config.model.context_length
        subset = choose_subset(
            shared.cache.validation.num_sequences(context_length),
            max_sequences=config.evaluation.subset_blocks,
            seed=config.evaluation.subset_seed,
        )
        forward_passes = ForwardPasses(
            shared.cache.validation,
            subset,
            micro_batch_shape=(resolve_micro_batch_size(config, shared.runtime.ranks), context_length),
            runtime=shared.runtime,
        )
        tolerance = config.evaluation.forward_tolerance
        probes.append(ForwardConsistencyProbe(forward_passes, shared.plan, tolerance=tolerance, log=log))

    probes += engine.build_probes(shared.plan, run_dir)
    if recorder is not None:
        probes.append(recorder)
    ranks = shared.runtime.ranks
    return probes if ranks.size == 1 else [_RankZeroProbe(probe, ranks) for probe in probes]


@dataclass(frozen=True)
class _RankZeroProbe:
    """Runs a probe while the other ranks wait."""

    probe: Probe
    ranks: Ranks

    def should_measure(self, update: Update) -> bool:
        return self.probe.should_measure(update)

    def measure(self, engine: Engine, progress: Progress) -> Record | None:
        with self.ranks.rank_zero_work():
            self.ranks.synchronize()
            return self.probe.measure(engine, progress)


def share_dynamics(
    config: RunConfig, shared: SharedContext, stream: SequenceStream, engine: Engine
) -> tuple[Passes, MicroBatchObserver | None]:
    """Set up this rank's part in the dynamics of a data-parallel run. Every rank must call this function once.

    Returns:
        The arguments `passes` and `other_ranks` of rank 0's `RunContext`. The other ranks attach the second to their
        engines, as the observer.
    """
    ranks = shared.runtime.ranks
    if ranks.size == 1 or not list_measured_dynamics(config.dynamics):
        return LOCAL_PASSES, None
    trained = engine.get_model_and_optimizer()
    if trained is None:
        return LOCAL_PASSES, None

    model, _ = trained
    is_needed = measures_micro_batches(config.trainer, config.dynamics)
    observer = MicroBatchObserver(config.dynamics, model) if is_needed else None
    replicas = [replica for replica in (shared.runtime, observer, _get_fixed_set(stream)) if replica is not None]
    return DistributedPasses(ranks, model, replicas), observer


def _get_fixed_set(stream: SequenceStream) -> InMemorySequences | None:
    full_stream = stream.stream if isinstance(stream, RankStream) else stream
    return full_stream.sequences if isinstance(full_stream, FixedSetStream) else None


def build_dynamics_recorder(
    config: RunConfig,
    shared: SharedContext,
    stream: SequenceStream,
    engine: Engine,
    run_dir: Path,
    clock: TrainingClock,
) -> DynamicsRecorder | None:
    """Build the dynamics recorder. Return None if nothing is measured or the run simulates decentralized training.

    If the run recorded dynamics before it was resumed, a recorder is built even if measuring is now off. That recorder
    deletes the measurements that are newer than the loaded checkpoint, and carries its counters into new checkpoints.
    """
    trained = engine.get_model_and_optimizer()
    if trained is None or not (list_measured_dynamics(config.dynamics) or has_dynamics_files(run_dir)):
        return None
    model, optimizer = trained
    runtime = shared.runtime
    files = DynamicsFiles(run_dir)
    passes, other_ranks = share_dynamics(config, shared, stream, engine)

    def is_stopped() -> bool:
        if shared.stop.requested or runtime.ranks.is_stopped:  # the first is only rank 0's own flag
            return True
        count_progress()  # a measurement takes another step, and may need many attempts at one update
        return False

    def build_probe_set() -> ProbeSet:
        context_length = config.model.context_length
        train_split = shared.cache.train
        if config.data.fixed_tokens is None:
            num_sequences = min(shared.plan.total_sequences, train_split.num_sequences(context_length))
        else:
            num_sequences = config.data.fixed_tokens // context_length
        sequences = spread_set(
            train_split,
            num_blocks=num_sequences,
            wanted=config.dynamics.probe_sequences,
            batch_size=config.dynamics.probe_batch_size,
            context_length=context_length,
            device=runtime.device,
        )
        files.write_probe_set(sequences)
        return sequences

    def compute_fixed_set_losses(model: LanguageModel, state: ResumeState) -> np.ndarray:
        fixed_set = _get_fixed_set(stream)
        assert fixed_set is not None  # guaranteed by config validation
        return token_losses(
            model,
            fixed_set,
            batch_size=config.evaluation.batch_size,
            runtime=runtime,
            stop_requested=is_stopped,
            state=state,
            passes=passes,
        )

    @contextmanager
    def pause_training_timer() -> Iterator[None]:
        runtime.synchronize()
        with clock.exclude_time():
            yield
            runtime.synchronize()

    context = RunContext(
        probe_set=cache_result(build_probe_set),
        optimizer=optimizer,
        is_full_batch=is_batch_whole_set(config.data, config.training),
        token_losses=compute_fixed_set_losses,
        stop_requested=is_stopped,
        pause_training_timer=pause_training_timer,
        passes=passes,
        other_ranks=other_ranks,
    )
    return DynamicsRecorder(config.dynamics, cast("LanguageModel", model), files, context)
