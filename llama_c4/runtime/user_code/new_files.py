"""Find the new files of the package that its shipped files can import. They count for every run, like an edit.

Any other new file counts only for the targets that can import it, like a module outside the package.
"""

import re
from collections.abc import Mapping
from functools import cache
from typing import get_args, get_type_hints

from llama_c4.config.schema import DataConfig
from llama_c4.config.shipped_files import is_new_file
from llama_c4.runtime.process_state import undo_after_call
from llama_c4.runtime.user_code import llama_files, package_files
from llama_c4.runtime.user_code.llama_files import IMPORT_ROOT, LLAMA_DIGEST
from llama_c4.runtime.user_code.modules import get_module_name, list_dotted_strings, list_import_patterns, read_imported
from llama_c4.runtime.user_code.package_files import MODELS_KEY, TRAINING_KEY, has_digest, is_tracked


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
    patterns = _list_patterns(importers)
    for file in _find_untracked_imports(files):
        file_key = MODELS_KEY if is_tracked(file, MODELS_KEY) else TRAINING_KEY
        if file_key == key:
            patterns.append(get_module_name(file))
    return patterns


def _list_patterns(sources: Mapping[str, bytes]) -> list[str]:
    patterns: list[str] = []
    for file, source in sources.items():
        patterns += list_import_patterns(file, source)
        patterns += list_dotted_strings(file, source)  # a registry may hold import paths
    return patterns


@cache
def _find_untracked_imports(files: tuple[str, ...]) -> list[str]:
    """Select the new files that the package imports although no digest need show an edit."""
    importers = {}
    for file in package_files.list_module_files():
        if not (has_digest(file) or is_new_file(file) or file in LLAMA_DIGEST):
            source = (IMPORT_ROOT / file).read_bytes()
            if _may_import(source, files):
                importers[file] = source
    patterns = _list_patterns(importers)

    # `build_source` imports the module that is named like a variant of the schema.
    data_variants, _ = get_args(DataConfig)
    for variant in get_args(data_variants):
        patterns += [f"llama_c4.data.sources.{name}" for name in get_args(get_type_hints(variant)["name"])]
    for file in files:
        if not is_new_file(file.replace("/__init__.py", ".py")):  # a package takes the place of a shipped module
            patterns.append(get_module_name(file))
    return list(read_imported(files, patterns, lambda _: b""))


def _may_import(source: bytes, files: tuple[str, ...]) -> bool:
    """Search a source for what could be an import of some files, because parsing all modules would take seconds."""
    for file in files:
        *_, package, name = get_module_name(file).encode().split(b".")
        if package + b".{" in source:
            return True
        dotted = rb"(%s|from \.*)\.%s\b" % (package, name)
        from_package = rb"(%s|\.) import (\([^)]*|.*)\b%s\b" % (package, name)
        if name in source and re.search(dotted + b"|" + from_package, source):
            return True
    return False
