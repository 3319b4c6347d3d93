"""Forward the module paths of released versions to their current locations.

Users import these paths or run them with `python -m`, and job folders and pickles store them. Both names refer to one
module object, so classes keep their identity. The package itself imports only the current paths.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any

MOVED = {
    "llama_c4.analysis.shares": "llama_c4.analysis.jobs",
    "llama_c4.benchmark": "llama_c4.tools.benchmark",
    "llama_c4.campaign": "llama_c4.launch.campaign",
    "llama_c4.config.compose": "llama_c4.run.compose",
    "llama_c4.config.sweep": "llama_c4.run.sweep",
    "llama_c4.dynamics.gauss_newton": "llama_c4.dynamics.hvp",
    "llama_c4.dynamics.probe_files": "llama_c4.dynamics.probe_sets",
    "llama_c4.launch.campaign.tuning_report": "llama_c4.tuning.jobs",
    "llama_c4.launch.tune": "llama_c4.tuning",
    "llama_c4.physics": "llama_c4.tools.physics",
    "llama_c4.report": "llama_c4.results.report",
    "llama_c4.report.ledger": "llama_c4.results.runs.run_summary",
    "llama_c4.studies": "llama_c4.results",
    "llama_c4.studies.results": "llama_c4.results.runs",
    "llama_c4.studies.results.study_losses": "llama_c4.storage.study_losses",
    "llama_c4.studies.results.study_roles": "llama_c4.storage.study_roles",
}
"""Released path → current path. An entry also covers its submodules, and the longest match applies."""


class MovedModuleFinder:
    """Find the modules in `MOVED`.

    It must precede Python's path finder, which would load a second copy of a forwarded package's submodules.
    """

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> ModuleSpec | None:
        prefix = name
        while prefix and prefix not in MOVED:
            prefix = prefix.rpartition(".")[0]
        if not prefix:
            return None
        current = find_spec(MOVED[prefix] + name.removeprefix(prefix))
        if current is None:
            return None
        loader: Any = _AliasLoader(current)
        is_package = current.submodule_search_locations is not None
        return ModuleSpec(name, loader, origin=current.origin, is_package=is_package)


class _AliasLoader:
    """Register a module under a second name."""

    def __init__(self, current: Any) -> None:
        self._current = current

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(self._current.name)

    def get_code(self, name: str) -> CodeType:
        """Return the code that `python -m` runs."""
        return self._current.loader.get_code(self._current.name)
