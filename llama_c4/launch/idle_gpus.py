"""Suggest the local launcher when runs would train one after another while other GPUs of this machine are idle."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from llama_c4.config.errors import UserError
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import load_config
from llama_c4.config.world import read_rank_info
from llama_c4.launch.allocation import list_visible_gpus
from llama_c4.launch.file_queue import list_planned_configs
from llama_c4.launch.job_arrays import JobArray, JobStatus
from llama_c4.log import get_logger, log_once

logger = get_logger(__name__)


def warn_of_idle_gpus(configs: Sequence[RunConfig], *, reserved_gpus: int = 1) -> None:
    """Warn once per process if this machine has the GPUs to train several of these runs at a time.

    Args:
        configs: The runs that have not ended, which this process is about to train.
        reserved_gpus: The number of GPUs that the launcher's settings give each run.
    """
    gpu_runs = [config for config in configs if config.runtime.device != "cpu"]
    # A run that is being debugged, or whose ranks torchrun or srun has started, cannot use another launcher.
    if len(gpu_runs) < 2 or any(config.run.debug for config in configs) or read_rank_info().size > 1:
        return
    gpus_per_run = max(reserved_gpus, *(config.runtime.processes for config in gpu_runs))
    num_gpus = len(list_visible_gpus())
    num_concurrent = num_gpus // gpus_per_run
    if num_concurrent > 1:
        message = (
            f"these runs use only {gpus_per_run} of this machine's {num_gpus} GPUs. To train up to {num_concurrent} at "
            "a time, press Ctrl-C and repeat the command that started them with hydra/launcher=submitit_local."
        )
        log_once(logger.warning, message)


def warn_of_idle_gpus_in_queue(folder: Path, arrays: Sequence[JobArray], statuses: Sequence[JobStatus]) -> None:
    """Call `warn_of_idle_gpus` for the pending jobs of the `debug` launcher."""
    if len(list_visible_gpus()) < 2:  # saves reading the configs
        return
    pending = {(status.array_name, status.index) for status in statuses if status.state == "pending"}
    configs = []
    for array in arrays:
        for index, config_file in enumerate(list_planned_configs(folder, array.name)):
            if (array.name, index) in pending:
                with suppress(UserError):  # the job reports its invalid config
                    configs.append(load_config(config_file))
    reserved_gpus = max((array.resources.num_gpus or 1 for array in arrays), default=1)
    warn_of_idle_gpus(configs, reserved_gpus=reserved_gpus)
