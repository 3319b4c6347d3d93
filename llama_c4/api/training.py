"""Train one run, run a sweep, or resume a run folder."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from omegaconf import DictConfig

from llama_c4.api.config import to_run_config
from llama_c4.config.compose import compose_config
from llama_c4.config.errors import CheckpointError, ConfigError, StoppedError
from llama_c4.config.identity import run_folder
from llama_c4.config.legacy_presets import as_begun
from llama_c4.config.overrides.from_config import overrides_of
from llama_c4.config.schema import RunConfig
from llama_c4.runtime.process_state import library_call
from llama_c4.runtime.torch_import import importing_torch
from llama_c4.runtime.torchrun_env import told_once


@library_call()
def train(config: RunConfig | DictConfig) -> Path:
    """Train to the end of the budget, or on from where an earlier call was stopped; returns the run folder.

    Ctrl-C and the stop button of a notebook end it soon, with a state from which the same call goes on. Signals reach
    the main thread alone: in another one, set `training.stop_after_minutes`.

    Raises:
        KeyboardInterrupt: It was stopped by Ctrl-C.
        UserError: It cannot start, such as without its token cache.
        TrainingError: It cannot go on, or was stopped otherwise (`StoppedError`); its folder says why.
    """
    from llama_c4.run.wandb_agent import is_standalone_call, is_sweep_point, train_point
    from llama_c4.runtime.stop_signals import EXIT_INTERRUPTED

    config, standalone = to_run_config("train", config), is_standalone_call()
    if standalone and is_sweep_point(config):
        code, place = train_point(config, lambda point: _train(point, standalone=True))
    else:
        code, place = _train(config, standalone=standalone), run_folder(config)
    if code == EXIT_INTERRUPTED:
        raise KeyboardInterrupt(f"{place}: stopped; the same call continues")
    if code:
        raise StoppedError(f"{place}: stopped; the same call continues")
    return place


def _train(config: RunConfig, *, standalone: bool) -> int:
    from llama_c4.run.data_checks import is_done, prepared
    from llama_c4.run.hydra.job import describe_job, run_hydra_job
    from llama_c4.runtime.torch_import import uninterrupted

    work = words = None
    if not is_done(config):
        try:
            words = overrides_of(config)
        except ConfigError:  # a part of it cannot be typed: no command for messages
            words = None
        work = None if words is None else prepared(config, words)
    with uninterrupted():
        run_training = import_training()
        from llama_c4.runtime.torch_modes import default_torch_modes
    with default_torch_modes():
        return run_hydra_job(
            describe_job(config, words or []), lambda: run_training(config, work=work, standalone=standalone)
        )


def train_one(overrides: Sequence[str]) -> int:
    """Train the run that the overrides describe. Returns its exit code."""
    from llama_c4.config.compose import check_single_run

    with told_once():
        check_single_run(overrides)
        config = as_begun(compose_config(overrides), overrides)
        # Imported after validation, so that a config error does not wait for NumPy and tokenizers.
        from llama_c4.run.data_checks import prepared
        from llama_c4.run.hydra.job import describe_job, run_hydra_job
        from llama_c4.run.wandb_agent import is_sweep_point, run_agent_command

        def train(config: RunConfig) -> int:
            work = prepared(config, overrides)  # missing tokens are reported before torch is imported
            job = describe_job(config, overrides)
            return run_hydra_job(job, lambda: import_training()(config, work=work, standalone=True))

        return run_agent_command(config, train) if is_sweep_point(config) else train(config)


def train_sweep(overrides: Sequence[str]) -> int:
    """Train every run of a sweep. Returns 0, or the exit code of what went wrong."""
    from llama_c4.config.sweep import check_first_job

    check_first_job(overrides)  # so that a config error does not wait for NumPy and the launchers
    from llama_c4.launch.sweeps.sweep import run_sweep

    return run_sweep(list(overrides), train=lambda config, work: import_training()(config, work=work))


def train_on(folder: Path, overrides: Sequence[str]) -> int:
    """Go on with the run in a folder, or with a published one, from its furthest state. Returns its exit code.

    A finished one stays as it is, whatever it was begun with: only a `run.on_finished` among the overrides counts.

    Raises:
        CheckpointError: It is a state or an export, and no run folder; or the overrides make it another recipe.
    """
    from llama_c4.checkpoint.paths import run_folder_of
    from llama_c4.checkpoint.run_folder import tell_finished
    from llama_c4.config.compose import load_config
    from llama_c4.run.data_checks import is_finished
    from llama_c4.run.hydra.job import describe_resumed_job, run_hydra_job
    from llama_c4.run.published.import_run import continued

    folder = continued(folder)
    run = None if (folder / "status.json").is_file() else run_folder_of(folder)
    if run is not None:
        raise CheckpointError(
            f"--resume={folder} lies in a run, which goes on from its furthest state; type --resume {run}"
        )
    with told_once():
        config = load_config(folder, ["run.on_finished=skip", *overrides])
        if config.run.on_finished != "restart" and is_finished(config, folder):  # its tokens may be gone
            tell_finished(folder)
            return 0
        return run_hydra_job(
            describe_resumed_job(config, folder), lambda: import_training()(config, resume=folder, standalone=True)
        )


def import_training() -> Callable[..., int]:
    """`run.train.run_training`; with it comes torch, which takes seconds."""
    with importing_torch():
        import torch._dynamo  # noqa: F401  torch's optimizers import it

        from llama_c4.run.train import run_training

    return run_training
