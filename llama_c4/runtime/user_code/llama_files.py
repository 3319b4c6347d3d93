"""Recognize an edit of Llama's files. It is the user's model code, whether or not it is committed."""

import sys
from collections.abc import Mapping
from pathlib import Path

from llama_c4.runtime.user_code.running_source import read_running_source
from llama_c4.runtime.user_code.syntax import hash_source

LLAMA_DIGEST: Mapping[str, str] = {
    "llama_c4/model/initialization.py": "1c007c960d995e0d3bde15d564a771d69d0ba89a5d2b4d06ecf3a8cb50740aaa",
    "llama_c4/model/llama.py": "69260e49a19c5147f00b433225d799f6cda86ae50f4ea5b859293cf92bb829ea",
    "llama_c4/model/rope.py": "d87be1e5b73462d512c5252e3d46040d97c3843ee80d241b85cb630405778a10",
}
"""File → `hash_source` of the original model, which the fast path implements.

Update it only for a change that preserves the results of all existing runs, because they count as runs of this code.
"""
LLAMA_MODULES: Mapping[str, str] = {file.removesuffix(".py").replace("/", "."): file for file in LLAMA_DIGEST}
"""Module name → file."""
IMPORT_ROOT = Path(__file__).absolute().parents[3]


def read_llama_sources() -> dict[str, bytes]:
    """Read file → the source that this process runs. Raises the errors of `read_running_source`."""
    return {file: read_running_source(name, IMPORT_ROOT / file) for name, file in LLAMA_MODULES.items()}


def list_edited_llama_files() -> list[str]:
    """List the files that differ from the original, other than in comments and formatting."""
    sources = read_llama_sources()
    return [file for file, source in sources.items() if hash_source(source) != LLAMA_DIGEST[file]]


def is_original_llama_source(module_name: str) -> bool:
    """Check whether an imported module is a copy of llama.py that differs at most in comments and formatting."""
    file = getattr(sys.modules.get(module_name), "__file__", None)
    if file is None or not Path(file).is_file():  # as in a notebook
        return False
    return hash_source(read_running_source(module_name, Path(file))) == LLAMA_DIGEST["llama_c4/model/llama.py"]


def is_llama_path(import_path: str) -> bool:
    """Check whether an import path, such as `llama_c4.model.llama.Block`, is in one of Llama's files."""
    module_name = ".".join(import_path.split(".")[:3])
    return module_name in LLAMA_MODULES
