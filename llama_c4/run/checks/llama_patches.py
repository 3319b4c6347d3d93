"""Keep one run's patch of Llama's files from changing the other runs of its process."""

import json

from llama_c4.config.errors import ConfigError
from llama_c4.config.patch_record import find_llama_patches, imported_targets, is_script_patch
from llama_c4.config.schema import RunConfig
from llama_c4.log import get_logger, log_once
from llama_c4.runtime.user_code.snapshot import get_sections, list_targets

logger = get_logger(__name__)

_served_code: set[str] = set()
"""The user's classes and their arguments, for each run that this process has checked or built."""


def note_served_run(config: RunConfig) -> None:
    """Record that this process constructs a run's classes, which may patch depending on their arguments."""
    code = {}
    for key, section in get_sections(config).items():
        if class_path := getattr(section, "class_path", None):
            code[key] = (class_path, section.init_args)
    _served_code.add(json.dumps(code, sort_keys=True, default=str))


def check_llama_patches(config: RunConfig) -> None:
    """Raise ConfigError if Llama's files are patched in a process that also serves other classes or arguments.

    A script's patch applies to all runs alike, and gets a warning. Call this after the run's constructors.
    """
    note_served_run(config)
    own_targets = {path for _, path, _ in list_targets(config)}
    is_shared = len(_served_code) > 1 or not imported_targets <= own_targets
    for name, value in find_llama_patches().items():
        if is_script_patch(name, value):
            log_once(logger.warning, f"{name} in Llama's files is replaced. All runs use that, but none records it.")
        elif is_shared:
            raise ConfigError(
                f"{name} in Llama's files is replaced for this whole process, so it would also change the runs that "
                "have other classes or arguments. Replace the submodules in a subclass's constructor instead, or give "
                "each run its own process, as with hydra/launcher=submitit_local."
            )
