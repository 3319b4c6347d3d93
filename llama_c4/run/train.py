"""Builds a run from its configuration, takes its folder, and trains, evaluates and records it."""

from __future__ import annotations

import gc
import sys
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path

from llama_c4.checkpoint.run_folder import tell_finished
from llama_c4.config.errors import TrainingError, UserError
from llama_c4.config.identity import run_folder
from llama_c4.config.schema import CustomOptimConfig, RunConfig
from llama_c4.config.workers import entries
from llama_c4.data.cache import TokenCache
from llama_c4.metrics.console import build_display
from llama_c4.metrics.throughput import TrainingClock
from llama_c4.run.build import check_tuning, engine_of, set_up_run, stream_of
from llama_c4.run.data_checks import Prepared, cache_of, is_done
from llama_c4.run.data_parallel.follower import follow
from llama_c4.run.data_parallel.spawn import read_order, start_local_ranks
from llama_c4.run.estimate import plan_of
from llama_c4.run.hydra.job import find_active_job, run_hydra_job, scratch_job, start_job
from llama_c4.run.lifecycle import Run
from llama_c4.run.loggers import check_loggers
from llama_c4.run.memory_fit import check_memory
from llama_c4.run.probes import recorder_of, shared_of
from llama_c4.run.storage import claim
from llama_c4.runtime.distributed import AgreedStop, join_ranks
from llama_c4.runtime.seeding import seed_global_generators
from llama_c4.runtime.stop_signals import Stop, StopRequest
from llama_c4.runtime.torchrun_env import let_the_first_tell, own_place


def run_training(
    config: RunConfig,
    *,
    work: Prepared | None = None,
    resume: Path | None = None,
    stop: Stop | None = None,
    standalone: bool = False,
) -> int:
    """Train to the end of the budget, or on from where an earlier start of the same run was stopped.

    Args:
        config: The configuration.
        work: Its plan and tokens, if they are open already.
        resume: The run folder to go on in; None takes the folder that belongs to the configuration.
        stop: Asks the run to stop; None listens to signals and the deadline of the configuration.
        standalone: Whether this is the command's only run, and so the run that WANDB_RUN_ID names.
    Returns:
        0 finished; 75 or 130 stopped, with a state from which the same command continues.
    Raises:
        ConfigError, DataError, CheckpointError: The run cannot start; nothing was written.
        TrainingError: The run cannot go on; its folder says why.
    """
    place = run_folder(config) if resume is None else resume
    if work is None and resume is None and is_done(config):  # whose tokens may be gone
        tell_finished(place)
        return 0
    check_loggers(config.logging)
    work = work or Prepared(plan_of(config), cache_of(config))
    active = find_active_job(place)
    if active is not None and active.settings.chdir:  # both are accessed after the working directory has changed
        place, work = active.folder, Prepared(work.plan, TokenCache(work.cache.path.absolute(), work.cache.manifest))
    plan, cache = work.plan, work.cache
    with ExitStack() as stack:
        if stop is None:
            minutes = config.training.stop_after_minutes
            stop = stack.enter_context(StopRequest(deadline_seconds=None if minutes is None else 60 * minutes))
        clock = TrainingClock()
        clock.pause()
        if config.runtime.processes > 1 and own_place().size == 1:
            stack.enter_context(start_local_ranks(config, place))
        ranks = join_ranks()
        if ranks.size > 1:
            stack.callback(ranks.close)
            stop = AgreedStop(stop, ranks)
        config, runtime = set_up_run(config, ranks=ranks, folder=place)
        check_tuning(config, runtime)
        check_memory(config, runtime)
        seed = entries(config.runtime.seed, 1)[0]
        seed_global_generators(seed)
        stream = stream_of(config, cache, plan, runtime)
        stack.callback(stream.close)
        has_user_code = isinstance(config.optim, CustomOptimConfig)
        with scratch_job(active) if has_user_code else nullcontext():
            engine = engine_of(config, runtime, plan)
        shared = shared_of(config.evaluation, work, runtime, stop)
        folder = stack.enter_context(claim(config, place)) if ranks.is_first else None
        if ranks.from_first(folder is not None and folder.is_finished):
            if ranks.is_first:
                tell_finished(place)
            return 0
        stack.enter_context(start_job(config, place))
        if has_user_code:
            # The first engine validated the user's class before anything was written. Its constructor may have kept
            # or used the output directory, which exists only now.
            del engine
            gc.collect()
            seed_global_generators(seed)
            engine = engine_of(config, runtime, plan)
        if folder is None:
            return follow(config, shared, stream, engine)
        screen = build_display(
            config.logging.progress, stream=sys.stdout, plan=plan, final_targets=shared.final_targets
        )
        recorder = recorder_of(config, shared, stream, engine, place, clock)
        return Run(
            config, shared, stream, engine, folder, clock, screen=screen, recorder=recorder, standalone=standalone
        ).complete()


def run_local_rank() -> int:
    """What a process does that rank 0 has started: train along with it.

    Returns:
        As `run_training`; 1 or 2 after an error, which only this process has met if it comes so far.
    """
    config, place, job = read_order()
    train = partial(run_training, config, resume=place)
    try:
        return train() if job is None else run_hydra_job(job, train)
    except (UserError, TrainingError) as error:
        let_the_first_tell()
        print(error, file=sys.stderr)
        return error.exit_code
