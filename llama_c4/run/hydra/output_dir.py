"""Write and inspect `hydra.output_subdir` (`.hydra/`) in a run folder."""

import os
from pathlib import Path

import yaml
from omegaconf import DictConfig, OmegaConf

from llama_c4.config.dotted_keys import get_dotted
from llama_c4.config.errors import ConfigError
from llama_c4.log import get_logger
from llama_c4.runtime.atomic_io import explain_write_errors, remove_temp_files, write_text
from llama_c4.storage.checkpoint.paths import HYDRA_FILE, RUN_NAMES

logger = get_logger(__name__)

FILE_HEADER = "# Written by llama_c4"
"""Marks the files that llama_c4 wrote. A user's Hydra application may have written its own to the same directory."""


def is_reserved(relative: Path) -> bool:
    """Return whether a path relative to the run folder is that folder or belongs to the run's own files."""
    return not relative.parts or relative.parts[0] in RUN_NAMES


def locate_output(folder: Path, subdir: str | None) -> Path | None:
    """Return the path of `hydra.output_subdir`, or None if it is disabled.

    Raises:
        ConfigError: The path is outside the run folder, or is reserved for the run's own files.
    """
    if subdir is None:
        return None
    relative = Path(os.path.relpath(folder / subdir, folder))
    if is_reserved(relative) or relative.parts[0] == "..":
        raise ConfigError(
            f"hydra.output_subdir={subdir}: expected a subfolder of the run folder that the run does not use itself. "
            "Use .hydra, or null to write nothing."
        )
    return folder / relative


def select_task_config(full_config: DictConfig) -> DictConfig:
    """Copy a config without its `hydra` node."""
    return OmegaConf.masked_copy(full_config, [str(name) for name in full_config if name != "hydra"])


def write_output(full_config: DictConfig, output: Path) -> None:
    """Write hydra.yaml, config.yaml and overrides.yaml, without resolving interpolations.

    If another Hydra application has already written any of these files, nothing is written.

    Raises:
        TrainingError: The files cannot be written.
    """
    nodes = {
        output / HYDRA_FILE: OmegaConf.masked_copy(full_config, "hydra"),
        output / "config.yaml": select_task_config(full_config),
        output / "overrides.yaml": full_config.hydra.overrides.task,
    }
    with explain_write_errors(output):
        if any(path.exists() and not _has_our_header(path) for path in nodes):
            return
        output.mkdir(parents=True, exist_ok=True)
        remove_temp_files(output)
    for path, node in nodes.items():
        write_text(path, f"{FILE_HEADER}\n{OmegaConf.to_yaml(node)}")


def _has_our_header(path: Path) -> bool:
    return FILE_HEADER.encode() in path.read_bytes()


def warn_about_dropped_settings(folder: Path) -> None:
    """Warn about stored settings that `--resume` ignores. The stored file is untrusted, so it is never resolved."""
    for path in sorted(folder.rglob(HYDRA_FILE)):
        try:
            stored = yaml.safe_load(path.read_bytes()) if _has_our_header(path) else None
        except OSError, ValueError, yaml.YAMLError:
            logger.warning(f"{path} is unreadable; --resume uses the default Hydra settings.")
            continue
        keys = ("callbacks", "job.env_set", "job.chdir", "job_logging.handlers")
        if dropped := [f"hydra.{key}" for key in keys if get_dotted(stored, f"hydra.{key}")]:
            logger.warning(
                f"--resume does not apply {', '.join(dropped)} from {path}. "
                "Repeat the original command to resume with these settings."
            )
