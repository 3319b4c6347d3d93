"""Find the layout and validation tokens of the cache behind a saved config. An export has them in comments."""

import re
from pathlib import Path

from llama_c4.config.errors import DataError
from llama_c4.config.yaml_io import read_text
from llama_c4.data.cache import IN_ORDER_LAYOUT, MIXED_LAYOUT, TokenCache, identify_validation
from llama_c4.runtime.file_lookup import is_file
from llama_c4.storage.checkpoint.paths import CHECKSUMS_FILE, ENVIRONMENT_FILE, WEIGHTS_FILE, find_run_folder
from llama_c4.storage.metrics.records import read_json

_COMMENT = "# cache_layout: "
VALIDATION_COMMENT = "# validation_identity: "


def read_cache_layout(config_file: Path) -> int:
    """Read the layout that repeats a config's run. A config that has never been trained gets today's."""
    run_folder = find_run_folder(config_file) or config_file.parent
    if environment := read_json(run_folder / ENVIRONMENT_FILE, []):
        return int(environment.get("cache_layout", IN_ORDER_LAYOUT))
    if is_file(config_file) and (match := re.match(rf"{_COMMENT}(\d+)\n", read_text(config_file))):
        return int(match[1])
    markers = [folder / CHECKSUMS_FILE for folder in config_file.resolve().parents[:5]]
    is_earlier_export = any(map(is_file, [*markers, config_file.with_name(WEIGHTS_FILE)]))
    return IN_ORDER_LAYOUT if is_earlier_export else MIXED_LAYOUT


def format_layout_comment(config_file: Path) -> str:
    """Format the first line of a config's exported copy."""
    return f"{_COMMENT}{read_cache_layout(config_file)}\n"


def check_validation_comment(config_file: Path, cache: TokenCache) -> None:
    """Raise DataError if a config of an exported study names other validation tokens than a cache has."""
    match = re.search(rf"(?m)^{VALIDATION_COMMENT}(\S+)", read_text(config_file)) if is_file(config_file) else None
    if match and match[1] != identify_validation(cache):
        raise DataError(
            f"{cache.path.absolute()}: has other validation tokens than the exported study, so its text or tokenizer "
            f"differs. Delete that cache, and use the author's. To train on it anyway, remove the line "
            f"`{VALIDATION_COMMENT.strip()}` from {config_file.absolute()}."
        )
