"""The private names of Hydra and OmegaConf that this package uses. Check them before supporting a new version.

Launcher and sweeper plugins take a `HydraContext`, which consists of a config loader and `Callbacks`. Hydra has no
public implementation of either, and no public way to nest applications.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from hydra._internal.callbacks import Callbacks as Callbacks
from hydra._internal.config_loader_impl import ConfigLoaderImpl as ConfigLoaderImpl
from hydra.core.hydra_config import HydraConfig
from hydra.core.singleton import Singleton
from omegaconf import DictConfig, OmegaConf

# The `_target_` of hydra/launcher=basic and of hydra/sweeper=basic.
BASIC_LAUNCHER = "hydra._internal.core_plugins.basic_launcher.BasicLauncher"
BASIC_SWEEPER = "hydra._internal.core_plugins.basic_sweeper.BasicSweeper"

_APPLICATION_STATE = ("GlobalHydra", "JobRuntime", "VersionBase", "HydraConfig")
"""The singletons that belong to one Hydra application."""


@contextmanager
def suspend_application() -> Iterator[None]:
    """Set the caller's Hydra application aside, so that another can be initialized inside the context."""
    instances = Singleton._instances

    def detach() -> dict[type, Any]:
        classes = [cls for cls in instances if cls.__name__ in _APPLICATION_STATE]
        return {cls: instances.pop(cls) for cls in classes}

    caller_singletons = detach()
    try:
        yield
    finally:
        detach()
        instances.update(caller_singletons)


def restore_hydra_config(instance: Any) -> None:
    """Make `HydraConfig.instance()` return an earlier instance again, after a launcher has replaced it."""
    Singleton._instances[HydraConfig] = instance


def copy_hydra_node(full_config: DictConfig) -> DictConfig:
    """Copy a config with only its `hydra` node. As in `HydraConfig`, that node can still interpolate the others."""
    hydra_config = OmegaConf.masked_copy(full_config, "hydra")
    hydra_config.hydra._set_parent(full_config)
    return hydra_config
