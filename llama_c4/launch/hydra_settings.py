"""Report Hydra settings that the launchers do not apply."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence

from llama_c4.config.compose import read_hydra_settings
from llama_c4.config.conf_files import LAUNCH, conf_dir
from llama_c4.config.errors import ConfigError
from llama_c4.config.overrides import HYDRAS_PLACES, read_overrides
from llama_c4.config.wording import show

LAUNCHER = "hydra.launcher."
EQUIVALENTS = {
    **{name: name for name in ("account", "partition", "qos", "constraint", "setup", "python")},
    "timeout_min": "time",
    "cpus_per_task": "cpus",
    "gpus_per_node": "gpus",
    "gres": "gpus",
    "mem_gb": "mem",
    "array_parallelism": "parallel",
    "signal_delay_s": "signal_seconds",
    "max_num_timeout": "restarts",
}
"""Key of hydra-submitit-launcher → the corresponding key of `launch`."""


def check_launcher_settings(launcher: str, overrides: Sequence[str], jobs: Iterable[Sequence[str]]) -> None:
    """Reject resource requests that would not reach the launcher.

    Args:
        launcher: Name of the selected launcher.
        overrides: The command's overrides.
        jobs: Each job's overrides, which select its config files.
    Raises:
        ConfigError: An override or config file sets `hydra.launcher.*`, or a built-in launcher file hides the user's.
    """
    request = read_overrides(overrides)
    settings = {key: value for job in jobs for key, value in read_hydra_settings(job).items()}
    settings |= {override.key: override.value for override in request.hydra}
    errors = [_describe_unsupported(key, show(value)) for key, value in settings.items() if key.startswith(LAUNCHER)]
    for name in (f"hydra/launcher/{launcher}.yaml", f"{LAUNCH}/{launcher}.yaml"):
        built_in = conf_dir() / name
        errors += [
            f"{path}: custom launcher files are not read. Pass its settings as launch.KEY=VALUE and rename the file."
            for path in (folder / name for folder in request.folders)
            if path.is_file() and built_in.is_file() and path.read_bytes() != built_in.read_bytes()
        ]
    if errors:
        raise ConfigError(*errors)


def _describe_unsupported(key: str, value: str) -> str:
    name = key.removeprefix(LAUNCHER)
    converted = {"mem_gb": f"{value}G", "gres": value.rpartition(":")[2]}.get(name, value)
    fix = "Remove it; docs/sweeps.md describes the launch.* settings"
    if name in EQUIVALENTS:
        fix = f"Pass launch.{EQUIVALENTS[name]}={converted} on the command line instead"
    return f"{key}={value}: hydra.launcher.* settings are not supported. {fix}."


def warn_about_directories(jobs: Iterable[Sequence[str]]) -> None:
    """Warn if a config file of any job, given by its overrides, sets Hydra's working or output directory."""
    settings = {key: value for overrides in jobs for key, value in read_hydra_settings(overrides).items()}
    for key, value in settings.items():
        if key.startswith(HYDRAS_PLACES):
            print(
                f"warning: {key}={show(value)} is ignored: jobs keep the current working directory and write to "
                "run.output_dir. Set run.output_dir and remove this setting from the config file.",
                file=sys.stderr,
            )
