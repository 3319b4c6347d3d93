"""Validate `hydra.sweeper` before a sweeper plugin imports its library."""

from __future__ import annotations

import inspect
import pkgutil
from difflib import get_close_matches
from importlib.metadata import version
from typing import Any, cast

import hydra
from hydra.core.plugins import Plugins
from hydra.plugins.launcher import Launcher
from hydra.plugins.sweeper import Sweeper
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_value
from llama_c4.run.hydra.settings import make_launch_directory_importable

BASIC_SWEEPER = "hydra._internal.core_plugins.basic_sweeper.BasicSweeper"
OPTUNA_SWEEPER = "hydra_plugins.hydra_optuna_sweeper.optuna_sweeper.OptunaSweeper"


def check_plugin(config: DictConfig, kind: str) -> None:
    """Check that the plugin in `hydra.sweeper` or `hydra.launcher` is installed and accepts the node's keys.

    Args:
        config: A full Hydra config.
        kind: `sweeper` or `launcher`.
    """
    node = config.hydra[kind]
    installed = Plugins.instance().discover(Sweeper if kind == "sweeper" else Launcher)
    target = node.get("_target_") if isinstance(node, DictConfig) else None
    plugin = next((cls for cls in installed if f"{cls.__module__}.{cls.__name__}" == target), None)
    if plugin is None:
        raise ConfigError(
            f"hydra.{kind}._target_={format_value(target)}: not an installed {kind} plugin. "
            f"Install the plugin and select it with hydra/{kind}=NAME."
        )
    parameters = inspect.signature(plugin).parameters
    valid_keys = list(parameters)
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        valid_keys = list(getattr(OmegaConf.get_type(node), "__dataclass_fields__", node))
    errors = []
    for key in map(str, node):
        if key not in valid_keys and not key.startswith("_"):
            similar = get_close_matches(key, valid_keys, n=1)
            hint = f"Use one of {', '.join(valid_keys)}, or select another plugin with hydra/{kind}=NAME."
            hint = f"Did you mean hydra.{kind}.{similar[0]}?" if similar else hint
            errors.append(f"hydra.{kind}.{key}: not a setting of {plugin.__name__}. {hint}")
    if errors:
        raise ConfigError(*errors)


def check_sweeper(config: DictConfig) -> None:
    """Raise ConfigError for an unknown key or an unusable value in `hydra.sweeper`."""
    check_plugin(config, "sweeper")
    try:
        settings = {key: config.hydra.sweeper[key] for key in config.hydra.sweeper}
    except OmegaConfBaseException as error:
        raise ConfigError(f"{error.full_key}: {str(error).splitlines()[0]}. Set it to a valid value.") from error
    errors = [
        f"hydra.sweeper.{key}={format_value(value)}: expected an integer >= 1."
        for key in ("max_batch_size", "n_trials", "n_jobs")
        if (value := settings.get(key)) is not None and (type(value) is not int or value < 1)
    ]
    if settings["_target_"] == OPTUNA_SWEEPER:
        if not hydra.__version__.startswith("1.3.") and version("hydra-optuna-sweeper").startswith(("1.2.", "1.3.")):
            errors.append(
                f"hydra/sweeper=optuna: Hydra {hydra.__version__} needs hydra-optuna-sweeper 1.4. Upgrade it."
            )
        failure_rate, direction = settings.get("max_failure_rate", 0), settings.get("direction", "minimize")
        if not isinstance(failure_rate, int | float) or not 0 <= failure_rate <= 1:
            errors.append(
                f"hydra.sweeper.max_failure_rate={format_value(failure_rate)}: expected a number from 0 to 1."
            )
        sampler = settings.get("sampler") or {}
        if (seed := sampler.get("seed")) is not None and not (isinstance(seed, int) and 0 <= seed < 2**32):
            errors.append(
                f"hydra.sweeper.sampler.seed={format_value(seed)}: expected an integer from 0 to {2**32 - 1}."
            )
        if function := settings.get("custom_search_space"):
            try:
                with make_launch_directory_importable():
                    pkgutil.resolve_name(function)
            except (ImportError, AttributeError, ValueError) as error:
                errors.append(f"hydra.sweeper.custom_search_space={function}: expected MODULE.FUNCTION ({error}).")
        direction = getattr(direction, "name", direction)
        if direction not in ("minimize", ["minimize"]):
            errors.append(
                f"hydra.sweeper.direction={direction}: the only objective is the final validation loss, for which "
                "lower is better. Set hydra.sweeper.direction=minimize."
            )
    if errors:
        raise ConfigError(*errors)


def check_same_sweeper(config: DictConfig, job_config: DictConfig, label: str) -> None:
    """Reject sweeper settings in a swept config file, because the sweeper is set up before such files are read."""
    settings, job_settings = (
        cast("dict[str, Any]", OmegaConf.to_container(full.hydra.sweeper)) for full in (config, job_config)
    )
    for key, value in job_settings.items():
        if value != settings.get(key):
            raise ConfigError(
                f"{label}: a swept config file sets hydra.sweeper.{key}={value}, but a sweep has only one sweeper. "
                "Set it on the command line, or run one sweep per file."
            )
