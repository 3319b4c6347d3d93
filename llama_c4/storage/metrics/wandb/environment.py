"""Read and validate the WANDB_* environment variables.

The variables are read when a run starts, not when its config is composed, so that a job script can export them.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import yaml

from llama_c4.config.errors import ConfigError

WANDB_ENV_VARS = {
    "mode": "WANDB_MODE",
    "id": "WANDB_RUN_ID",
    "project": "WANDB_PROJECT",
    "entity": "WANDB_ENTITY",
    "group": "WANDB_RUN_GROUP",
    "tags": "WANDB_TAGS",
    "name": "WANDB_NAME",
    "notes": "WANDB_NOTES",
    "job_type": "WANDB_JOB_TYPE",
    "dir": "WANDB_DIR",
    "sweep_id": "WANDB_SWEEP_ID",
    "sweep_file": "WANDB_SWEEP_PARAM_PATH",
}
MODES = {
    **dict.fromkeys(("online", "run", "shared"), "online"),
    **dict.fromkeys(("offline", "dryrun"), "offline"),
    **dict.fromkeys(("disabled", "off"), "off"),
}
# The limits of wandb.Settings, which would reject a value only after training has started.
RESERVED_CHARACTERS = {"project": "/\\#?%:", "id": ":;,#?/'"}
MAX_PROJECT_LENGTH = 128
MAX_TAG_LENGTH = 64


def read_variable(setting: str) -> str | None:
    """Return the variable for a key of `WANDB_ENV_VARS`, or None if it is unset or blank.

    Raises:
        ConfigError: W&B would reject the value.
    """
    name = WANDB_ENV_VARS[setting]
    value = os.environ.get(name, "").strip()
    if set(value) & set(reserved := RESERVED_CHARACTERS.get(setting, "")):
        raise ConfigError(f"{name}={value}: must not contain any of {' '.join(reserved)}. Change or unset it.")
    if setting == "project" and len(value) > MAX_PROJECT_LENGTH:
        raise ConfigError(f"{name}={value}: expected at most {MAX_PROJECT_LENGTH} characters. Shorten it.")
    return value or None


def read_mode() -> str | None:
    """Return WANDB_MODE as online, offline or off, or None if it is unset. Raises ConfigError for other values."""
    if (mode := read_variable("mode")) is None:
        return None
    if mode.lower() not in MODES:
        raise ConfigError(f"WANDB_MODE={mode}: expected online, offline or disabled. Change or unset it.")
    return MODES[mode.lower()]


def read_tags() -> tuple[str, ...]:
    """Split WANDB_TAGS at its commas. Raises ConfigError if a tag is too long."""
    value = read_variable("tags") or ""
    tags = tuple(filter(None, map(str.strip, value.split(","))))
    if any(len(tag) > MAX_TAG_LENGTH for tag in tags):
        raise ConfigError(f"WANDB_TAGS={value}: expected at most {MAX_TAG_LENGTH} characters per tag. Shorten them.")
    return tags


def read_sweep_parameters() -> dict[str, Any]:
    """Read the hyperparameters that `wandb agent` assigned to this run. Raises ConfigError if they are unreadable."""
    if (path := read_variable("sweep_file")) is None:
        return {}
    try:
        entries = yaml.safe_load(Path(path).read_bytes())
        return {key: entry["value"] for key, entry in entries.items() if key != "wandb_version"}
    except (OSError, yaml.YAMLError, AttributeError, KeyError, TypeError) as error:
        raise ConfigError(
            f"WANDB_SWEEP_PARAM_PATH={path}: expected the parameter file that `wandb agent` writes ({error}). "
            "Start the run with the agent, or unset the variable."
        ) from error


def build_process_environment() -> dict[str, str]:
    """Return the environment for the W&B subprocess, without `WANDB_ENV_VARS`, which its arguments already reflect."""
    return {name: value for name, value in os.environ.items() if name not in WANDB_ENV_VARS.values()}
