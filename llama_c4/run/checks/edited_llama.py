"""Let an edited `model/llama.py` run its plain modules, and recognize the weights that it has trained."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from llama_c4.config.schema import ModelConfig, RunConfig
from llama_c4.log import get_logger, log_once
from llama_c4.model.family import get_family
from llama_c4.run.code_changes import list_package_edits
from llama_c4.runtime.code_version import PACKAGE_DIR
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.environment_record import DISABLED_SHORTCUTS_KEY
from llama_c4.runtime.package_diff import DIFF_FILE
from llama_c4.storage.checkpoint.paths import ENVIRONMENT_FILE, find_run_folder
from llama_c4.storage.metrics.records import read_json

logger = get_logger(__name__)

LLAMA_FILE = "llama_c4/model/llama.py"


def detect_edited_llama(model: ModelConfig) -> bool:
    """Check whether Llama's modules have been edited, and warn once if so. Needs no device."""
    if not get_family(model).has_edited_modules():
        return False
    log_once(
        logger.warning,
        f"{PACKAGE_DIR.parent / LLAMA_FILE} is edited, so the model runs its plain modules, and an edit of "
        "fused_llama.py alone has no effect. The modules are slower, and estimates of size and cost assume the "
        "original model.",
    )
    return True


def adapt_to_edited_llama(config: RunConfig, runtime: Runtime) -> Runtime:
    """Return the runtime without the fast path and CUDA graphs, if either could skip an edit of Llama's modules."""
    if "fast_path" in runtime.disabled_shortcuts or not detect_edited_llama(config.model):
        return runtime
    return replace(runtime, disabled_shortcuts=runtime.disabled_shortcuts | {"fast_path"}, cuda_graph=False)


def was_llama_edited(model: ModelConfig, run_dir: Path | None) -> bool | None:
    """Check whether a run has trained an edited built-in Llama. Return None if there is no record of that."""
    if model.name != "llama":
        return False
    environment = {} if run_dir is None else read_json(run_dir / ENVIRONMENT_FILE, [])
    if not environment:
        return None
    return "fast_path" in environment.get(DISABLED_SHORTCUTS_KEY, ())


def warn_about_other_llama(config: RunConfig, runtime: Runtime, path: Path) -> None:
    """Warn if another `llama.py` has trained the checkpoint at `path`.

    Args:
        runtime: The result of `adapt_to_edited_llama`.
    """
    run_dir = find_run_folder(path)
    was_edited = was_llama_edited(config.model, run_dir)
    is_edited = config.model.name == "llama" and "fast_path" in runtime.disabled_shortcuts
    if run_dir is None or was_edited is None or not (was_edited or is_edited):
        return
    if was_edited != is_edited or LLAMA_FILE in list_package_edits(run_dir):
        logger.warning(
            f"{run_dir} was trained with another {LLAMA_FILE}, so its weights may not suit the model. To restore that "
            f"code, check out the commit in its {ENVIRONMENT_FILE} and apply its {DIFF_FILE}."
        )
