"""The entry point of training: build a run from its config, lock its folder, then train and evaluate it."""

from __future__ import annotations

import gc
import sys
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path

from llama_c4.checkpoint.run_folder import log_already_finished
from llama_c4.config.errors import TrainingError, UserError
from llama_c4.config.identity import run_folder
from llama_c4.config.schema import LlamaConfig, RunConfig
from llama_c4.config.workers import broadcast_to_workers
from llama_c4.data.cache import TokenCache
from llama_c4.log import get_logger
from llama_c4.metrics.console import build_display
from llama_c4.metrics.throughput import TrainingClock
from llama_c4.model.fused_llama import check_fast_path
from llama_c4.run.build import build_engine, build_training_stream, check_tuning, set_up_run
from llama_c4.run.code_changes import check_same_code, list_training_digests, resolve_code_changes
from llama_c4.run.data_checks import RunInputs, is_done, open_run_cache
from llama_c4.run.data_parallel.follower import run_follower
from llama_c4.run.data_parallel.spawn import receive_run, start_local_ranks
from llama_c4.run.estimate import build_run_plan
from llama_c4.run.extensions import check_extensions
from llama_c4.run.hydra.job import find_active_job, run_hydra_job, scratch_job, start_job
from llama_c4.run.lifecycle import Run
from llama_c4.run.loggers import check_loggers
from llama_c4.run.memory_fit import check_memory
from llama_c4.run.model_checks import check_custom_model
from llama_c4.run.probes import build_dynamics_recorder, build_shared_context
from llama_c4.run.sources.start import needs_source, open_start
from llama_c4.run.storage import claim_run_folder
from llama_c4.runtime.distributed import DistributedStop, init_distributed
from llama_c4.runtime.seeding import seed_global_generators
from llama_c4.runtime.stop_signals import Stop, StopRequest
from llama_c4.runtime.torchrun_env import read_rank_info, wait_for_rank_zero_error
from llama_c4.runtime.user_code.snapshot import list_targets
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
    run_dir = run_folder(config) if resume is None else resume
    if read_rank_info().rank == 0:
        resolve_code_changes([(config, run_dir)])
    # Check this before opening the token cache, which may have been deleted since the run finished.
    if inputs is None and resume is None and is_done(config):
        log_already_finished(run_dir)
        return 0
    check_loggers(config.logging)
    inputs = inputs or RunInputs(build_run_plan(config), open_run_cache(config))
    hydra_job = find_active_job(run_dir)
    if hydra_job is not None and hydra_job.settings.chdir:  # make the paths absolute before hydra.job.chdir applies
        run_dir, inputs = (
            hydra_job.folder,
            RunInputs(inputs.plan, TokenCache(inputs.cache.path.absolute(), inputs.cache.manifest)),
        )
    plan, cache = inputs.plan, inputs.cache
    with ExitStack() as stack:
        if stop is None:
            minutes = config.training.stop_after_minutes
            stop = stack.enter_context(StopRequest(deadline_seconds=None if minutes is None else 60 * minutes))
        clock = TrainingClock()
        clock.pause()
        if config.runtime.processes > 1 and read_rank_info().size == 1:
            stack.enter_context(start_local_ranks(config, run_dir))
        ranks = init_distributed()
        if ranks.size > 1:
            stack.callback(ranks.close)
            stop = DistributedStop(stop, ranks)
        config, runtime = set_up_run(config, ranks=ranks, folder=run_dir)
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
        # Only rank 0 reads the source. The other ranks load the checkpoint that it then saves.
        start = open_start(config, inputs, run_dir) if ranks.is_rank_zero and needs_source(config, run_dir) else None
        weights = None if start is None else start.initial_weights
        seed = broadcast_to_workers(config.runtime.seed, 1)[0]
        seed_global_generators(seed)
        stream = build_training_stream(config, cache, plan, runtime)
        stack.callback(stream.close)
        has_user_code = any(key.startswith(("model", "optim")) for key in target_keys)
        with scratch_job(hydra_job) if has_user_code else nullcontext():
            engine = build_engine(config, runtime, plan, weights=weights)
            if start is not None:  # a trial, so that a state that does not fit leaves no run folder
                start.restore(engine, stream, Progress())
        if target_keys and ranks.size > 1:
            expected = ranks.broadcast(list_training_digests([config]))
            check_same_code(config, expected, reason="rank 0 imported it. Start again in a new process.")
        shared = build_shared_context(config.evaluation, inputs, runtime, stop)
        folder = stack.enter_context(claim_run_folder(config, run_dir)) if ranks.is_rank_zero else None
        if ranks.broadcast(folder is not None and folder.is_finished):
            if ranks.is_rank_zero:
                log_already_finished(run_dir)
            return 0
        stack.enter_context(start_job(config, run_dir))
        if has_user_code:
            # Build the engine again: a constructor may store or write to the output directory, which now exists.
            del engine
            gc.collect()
            seed_global_generators(seed)
            engine = build_engine(config, runtime, plan, weights=weights)
        if folder is None:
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
        The exit code of `run_training`, or 1 or 2 after an error that only this rank raised.
    """
    config, run_dir, job = receive_run()
    train = partial(run_training, config, resume=run_dir)
    try:
        return train() if job is None else run_hydra_job(job, train)
    except (UserError, TrainingError) as error:
        wait_for_rank_zero_error()
        logger.error(str(error))
        return error.exit_code
