"""The entry point of training: build a run from its config, lock its folder, then train and evaluate it."""

from __future__ import annotations

import gc
import sys
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from pathlib import Path

from llama_c4.checkpoint.run_folder import log_already_finished
from llama_c4.config.errors import ConfigError, TrainingError, UserError
from llama_c4.config.identity import run_folder
from llama_c4.config.schema import LlamaConfig, RunConfig
from llama_c4.config.validation.rules import check_cuda_graph, check_data_parallel
from llama_c4.config.workers import broadcast_to_workers
from llama_c4.data.cache import TokenCache
from llama_c4.log import get_logger
from llama_c4.metrics.console import build_display
from llama_c4.metrics.throughput import TrainingClock
from llama_c4.model.fused_llama import check_fast_path
from llama_c4.run.build import build_engine, build_training_stream, check_tuning, set_up_run
from llama_c4.run.code_changes import resolve_code_changes
from llama_c4.run.data_checks import RunInputs, is_done, open_run_cache
from llama_c4.run.data_parallel.coordination import share_engine
from llama_c4.run.data_parallel.follower import run_follower
from llama_c4.run.data_parallel.handshake import compare_data, compare_runtimes, compare_settings, compare_weights
from llama_c4.run.data_parallel.spawn import receive_run, start_local_ranks
from llama_c4.run.estimate import build_run_plan
from llama_c4.run.extensions import check_extensions
from llama_c4.run.hydra.job import find_active_job, run_hydra_job, scratch_job, start_job
from llama_c4.run.lifecycle import Run
from llama_c4.run.loggers import check_loggers
from llama_c4.run.memory_fit import check_memory
from llama_c4.run.model_checks import check_custom_model
from llama_c4.run.probes import build_dynamics_recorder, build_shared_context, share_dynamics
from llama_c4.run.sources.start import needs_source, open_start
from llama_c4.run.storage import claim_run_folder
from llama_c4.runtime.distributed import DistributedStop, Ranks, init_distributed
from llama_c4.runtime.seeding import seed_global_generators
from llama_c4.runtime.stop_signals import EXIT_STOPPED, Stop, Stopped, StopRequest
from llama_c4.runtime.torchrun_env import report_errors_on_rank_zero
from llama_c4.runtime.user_code.snapshot import list_targets
from llama_c4.trainer.optimizer_step import SingleModelEngine
from llama_c4.training_plan import Progress

logger = get_logger(__name__)


def run_training(
    config: RunConfig,
    *,
    inputs: RunInputs | None = None,
    resume: Path | None = None,
    stop: Stop | None = None,
    standalone: bool = False,
) -> int:
    """Train a run to the end of its token budget, resuming from its latest checkpoint if there is one.

    Args:
        inputs: The run's training plan and token cache (tokenized dataset), if already opened.
        resume: The run folder to resume in. None derives the folder from the config.
        stop: The stop flag to poll. None uses signals and the configured deadline.
        standalone: True if this is the command's only run. Only such a run may use WANDB_RUN_ID.
    Returns:
        The exit code: 0 if finished, 75 if stopped, or 130 if stopped by Ctrl-C. The same command resumes a stopped
        run.
    Raises:
        UserError: The run cannot start because of its config, data or checkpoints. Nothing was written.
        TrainingError: Training failed. The run folder records the reason.
    """
    # A stored config was validated without this command's launcher.
    if errors := [*check_data_parallel(config), *check_cuda_graph(config)]:
        raise ConfigError(*errors)
    run_dir, timeout_minutes = run_folder(config) if resume is None else resume, config.runtime.timeout_minutes
    with suppress(Stopped), ExitStack() as stack:
        if stop is None:
            minutes = config.training.stop_after_minutes
            stop = stack.enter_context(StopRequest(deadline_seconds=None if minutes is None else 60 * minutes))
        local_stop = stop
        ranks = stack.enter_context(
            init_distributed(timeout_minutes=timeout_minutes, is_stopped=lambda: local_stop.reason is not None)
        )
        inputs = _open_inputs(config, run_dir, inputs, ranks, is_resumed=resume is not None)
        if inputs is None:
            return 0
        hydra_job = find_active_job(run_dir)
        if hydra_job is not None and hydra_job.settings.chdir:  # make paths absolute before hydra.job.chdir applies
            run_dir = hydra_job.folder
            inputs = RunInputs(inputs.plan, TokenCache(inputs.cache.path.absolute(), inputs.cache.manifest))
        if config.runtime.processes > ranks.size == 1:
            check_alive = stack.enter_context(start_local_ranks(config, run_dir))
            ranks = stack.enter_context(
                init_distributed(timeout_minutes=timeout_minutes, is_stopped=lambda: bool(check_alive()))
            )
            _open_inputs(config, run_dir, inputs, ranks, is_resumed=True)
        if ranks.size > 1:
            stop = DistributedStop(stop, ranks)
        with ranks.translate_errors():
            return _build_and_train(config, inputs, run_dir, ranks, stop, standalone=standalone)
    return EXIT_STOPPED  # a stop signal arrived before training, while a rank did not respond


def _open_inputs(
    config: RunConfig, run_dir: Path, inputs: RunInputs | None, ranks: Ranks, *, is_resumed: bool
) -> RunInputs | None:
    """Open the run's inputs and compare them across the ranks. Return None if the run has already finished."""
    with ranks.long_work():
        compare_settings(config, ranks)
        # Check this before opening the token cache, which may have been deleted since the run finished.
        is_finished = ranks.broadcast(ranks.is_rank_zero and inputs is None and not is_resumed and is_done(config))
        if not is_finished:
            check_loggers(config.logging)
            inputs = inputs or RunInputs(build_run_plan(config), open_run_cache(config))
            compare_data(inputs, ranks)
        if ranks.is_rank_zero:
            resolve_code_changes([(config, run_dir)])
            if is_finished:
                log_already_finished(run_dir)
        ranks.agree()
    return None if is_finished else inputs


def _build_and_train(
    config: RunConfig, inputs: RunInputs, run_dir: Path, ranks: Ranks, stop: Stop, *, standalone: bool
) -> int:
    plan, cache, hydra_job = inputs.plan, inputs.cache, find_active_job(run_dir)
    clock = TrainingClock()
    clock.pause()
    with ExitStack() as stack, ExitStack() as setup:
        setup.enter_context(ranks.long_work())
        config, runtime = set_up_run(config, ranks=ranks, folder=run_dir)
        compare_runtimes(runtime)
        check_tuning(config, runtime)
        check_memory(config, runtime)
        if isinstance(config.model, LlamaConfig):
            check_fast_path(config.model)
        # User code is validated before the run folder exists, with a temporary directory as Hydra's output directory.
        target_keys = [key for key, _, _ in list_targets(config) if not key.startswith("data")]
        if target_keys:
            with scratch_job(hydra_job):
                runtime = check_custom_model(config, runtime)
                check_extensions(config)
        # Only rank 0 reads the source. The other ranks get its weights here, and the rest when it resumes.
        start = open_start(config, inputs, run_dir) if ranks.is_rank_zero and needs_source(config, run_dir) else None
        weights = ranks.broadcast_state(None if start is None else start.initial_weights)
        seed = broadcast_to_workers(config.runtime.seed, 1)[0]
        seed_global_generators(seed)
        stream = build_training_stream(config, cache, plan, runtime)
        stack.callback(stream.close)
        has_user_code = any(key.startswith(("model", "optim")) for key in target_keys)
        with scratch_job(hydra_job) if has_user_code else nullcontext():
            engine = build_engine(config, runtime, plan, weights=weights, broadcasts=True)
            if ranks.size > 1 and isinstance(engine, SingleModelEngine):
                compare_weights(engine.model, ranks)
            if start is not None:  # a trial, so that a state that does not fit leaves no run folder
                start.restore(engine, stream, Progress())
        shared = build_shared_context(config.evaluation, inputs, runtime, stop)
        folder = stack.enter_context(claim_run_folder(config, run_dir)) if ranks.is_rank_zero else None
        if ranks.broadcast(folder is not None and folder.is_finished):
            if ranks.is_rank_zero:
                log_already_finished(run_dir)
            return 0
        if folder is None and hydra_job is not None and hydra_job.settings.chdir:
            run_dir.mkdir(parents=True, exist_ok=True)  # this node may not share rank 0's file system
        stack.enter_context(start_job(config, run_dir))
        if has_user_code:
            # Build the engine again: a constructor may store or write to the output directory, which now exists.
            del engine
            gc.collect()
            seed_global_generators(seed)
            engine = build_engine(config, runtime, plan, weights=weights, broadcasts=True)
        share_engine(engine, ranks)
        setup.close()
        if folder is None:
            del weights
            share_dynamics(config, shared, stream, engine)
            return run_follower(config, shared, stream, engine, run_dir)
        display = build_display(
            config.logging.progress, stream=sys.stdout, plan=plan, final_targets=shared.final_targets
        )
        recorder = build_dynamics_recorder(config, shared, stream, engine, run_dir, clock)
        run = Run(
            config,
            shared,
            stream,
            engine,
            folder,
            clock,
            display=display,
            recorder=recorder,
            standalone=standalone,
            start=start,
        )
        del start, weights  # free the source's tensors once the run has loaded them
        return run.execute()


def run_local_rank() -> int:
    """Run a data-parallel rank that rank 0 has spawned.

    Returns:
        The exit code of `run_training`, or 1 or 2 after an error that rank 0 cannot report.
    """
    config, run_dir, job = receive_run()
    train = partial(run_training, config, resume=run_dir)
    try:
        with report_errors_on_rank_zero():
            return train() if job is None else run_hydra_job(job, train)
    except (UserError, TrainingError) as error:
        logger.error(str(error))
        return error.exit_code
