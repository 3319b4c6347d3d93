"""llama_c4: a laboratory for the science of training small language models.

The names below are for scripts and notebooks, and stay (docs/python.md). Each is imported when it is first used.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from llama_c4.api.config import compose
    from llama_c4.api.preparation import prepare
    from llama_c4.api.training import train
    from llama_c4.config.errors import TrainingError, UserError
    from llama_c4.run.inference import load
    from llama_c4.studies.recipes import recipes
    from llama_c4.studies.trials.trial import trial

__version__ = "0.3.0"
__all__ = ["TrainingError", "UserError", "compose", "load", "prepare", "recipes", "train", "trial"]

_PLACES = {
    "TrainingError": "llama_c4.config.errors",
    "UserError": "llama_c4.config.errors",
    "compose": "llama_c4.api.config",
    "load": "llama_c4.run.inference",
    "prepare": "llama_c4.api.preparation",
    "recipes": "llama_c4.studies.recipes",
    "train": "llama_c4.api.training",
    "trial": "llama_c4.studies.trials.trial",
}


def __getattr__(name: str) -> Any:
    if name not in _PLACES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from llama_c4.runtime.platform_check import exit_on_windows

    exit_on_windows()
    from llama_c4.runtime.process_state import library_call
    from llama_c4.runtime.torch_import import uninterrupted

    with library_call(), uninterrupted():
        globals()[name] = value = getattr(import_module(_PLACES[name]), name)
    return value


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
