"""Find the new files of the package that its tracked files can import. They count for every run, like an edit.

Any other new file counts only for the targets that can import it, like a module outside the package.
"""

from collections.abc import Mapping
from functools import cache
from typing import get_args, get_type_hints

from llama_c4.config.schema import DataConfig
from llama_c4.config.shipped_files import is_new_file
from llama_c4.runtime.process_state import undo_after_call
from llama_c4.runtime.user_code import llama_files, package_files
from llama_c4.runtime.user_code.llama_files import IMPORT_ROOT
from llama_c4.runtime.user_code.modules import get_module_name, list_dotted_strings, list_import_patterns, read_imported
from llama_c4.runtime.user_code.package_files import MODELS_KEY, is_tracked


def read_imported_sources(key: str, edited_sources: Mapping[str, bytes]) -> dict[str, bytes]:
    """Read the new files that belong to a key of `TRACKED_PATHS`, given its edited files."""
    files = list_new_files()
    if not files:
        return {}
    importers = dict(edited_sources)
    if key == MODELS_KEY:
        importers |= llama_files.read_llama_sources()
    patterns = list_shipped_imports(key, importers, files)
    existing = [file for file in files if patterns and (IMPORT_ROOT / file).is_file()]
    return read_imported(existing, patterns, package_files.read_source)


@cache  # every run of a sweep needs the list
def list_new_files() -> tuple[str, ...]:
    """List the package's new files, once per command or call."""
    undo_after_call(list_new_files.cache_clear)
    return tuple(filter(is_new_file, package_files.list_module_files()))


def list_shipped_imports(key: str, importers: Mapping[str, bytes], files: tuple[str, ...]) -> list[str]:
    """List the import patterns by which some new files can belong to a key.

    Args:
        importers: The key's edited files. Its other files are known to import no new file.
    """
    patterns: list[str] = []
    for file, source in importers.items():
        patterns += list_import_patterns(file, source)
        patterns += list_dotted_strings(file, source)  # a registry may hold import paths

    # Unedited code imports a package that takes the place of a shipped module, and the module of a new data source.
    for file in files:
        module_file = file.replace("/__init__.py", ".py")
        is_expected = not is_new_file(module_file) or module_file in _list_source_files()
        if is_expected and (is_tracked(file, key) or is_tracked(module_file, key)):
            patterns.append(get_module_name(file))
    return patterns


@cache
def _list_source_files() -> list[str]:
    """List the files that `build_source` imports, which are named like the variants of the schema."""
    data_variants, _ = get_args(DataConfig)
    files = []
    for variant in get_args(data_variants):
        files += [f"llama_c4/data/sources/{name}.py" for name in get_args(get_type_hints(variant)["name"])]
    return files
