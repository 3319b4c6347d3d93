"""Add this checkout's version, names and run folders to the released ones. Nothing is removed or replaced.

Usage: `python -m tests.compatibility.record ['OVERRIDES OF A RUN' ...]`
"""

from __future__ import annotations

import argparse
import ast
import re
from typing import Any

import yaml

import llama_c4
from llama_c4.runtime.user_code.llama_files import LLAMA_MODULES
from tests.checkout import ROOT
from tests.compatibility.names import NAMES_FILE, list_config_files, list_config_keys, list_flags, list_parameters
from tests.compatibility.run_folders import FOLDERS_FILE, describe_run_folders

HEADER = "# The names that releases have offered. Only add to them; see Releases in CONTRIBUTING.md.\n"


def list_public_imports(documentation: str) -> set[str]:
    """List the package's exports and the names that the documentation imports, as `module:name`."""
    import_paths = {f"llama_c4:{name}" for name in llama_c4.__all__}
    for module, names in re.findall(r"from (llama_c4[\w.]*) import (\w+(?:, \w+)*)", documentation):
        import_paths.update(f"{module}:{name}" for name in names.split(", "))
    return import_paths


def list_llama_imports() -> set[str]:
    """List the names that Llama's files import from the package. Runs and users keep copies of these files."""
    import_paths = set()
    for file in LLAMA_MODULES.values():
        for node in ast.walk(ast.parse((ROOT / file).read_text())):
            if isinstance(node, ast.ImportFrom) and str(node.module).startswith("llama_c4"):
                import_paths.update(f"{node.module}:{alias.name}" for alias in node.names)
    return import_paths


def merge(released: dict[str, list[str]], current: dict[str, set[str]]) -> None:
    for owner, names in current.items():
        released_names = set(released.get(owner, []))
        released[owner] = sorted(released_names | names)


def add_current_names(released: dict[str, Any]) -> None:
    if llama_c4.__version__ not in released["versions"]:
        released["versions"].append(llama_c4.__version__)

    merge(released["commands"], list_flags())
    merge(released["config_files"], list_config_files())
    merge(released["config_keys"], list_config_keys())

    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    documentation = "\n".join(page.read_text() for page in pages)
    import_paths = list_public_imports(documentation) | list_llama_imports() | set(released["imports"])
    merge(released["imports"], {path: list_parameters(path) for path in import_paths})

    modules = re.findall(r"python -m (llama_c4(?:\.\w+)*)", documentation)
    released["runnable_modules"] = sorted({*released["runnable_modules"], *modules})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commands", nargs="*", help="the overrides of one run in quotes, or sweep=NAME")
    commands = parser.parse_args().commands

    names = yaml.safe_load(NAMES_FILE.read_text())
    add_current_names(names)
    NAMES_FILE.write_text(HEADER + yaml.safe_dump(names, default_flow_style=None, width=90))

    folders = yaml.safe_load(FOLDERS_FILE.read_text())
    new_folders = {command: describe_run_folders(command) for command in commands if command not in folders}
    if new_folders:
        with FOLDERS_FILE.open("a") as file:
            file.write(f"\n# Recorded with {llama_c4.__version__}\n")
            yaml.safe_dump(new_folders, file, width=1000)


if __name__ == "__main__":
    main()
