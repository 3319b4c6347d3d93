"""Warn about an arm whose runs come from different uncommitted edits of llama_c4."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable
from pathlib import Path

from llama_c4.config.formatting import quote_path
from llama_c4.storage.package_edits import list_differing_edits, list_package_edits, read_package_states
from llama_c4.tuning.ledger import Ledger
from llama_c4.tuning.planner import Plan
from llama_c4.tuning.request import spell_arm
from llama_c4.tuning.storage import ComposedStudy


def list_mixed_arm_warnings(
    study: ComposedStudy,
    ledger: Ledger,
    plan: Plan,
    *,
    training_arms: Collection[str] = (),
    replaced: Collection[Path] = (),
) -> list[str]:
    """Name each such arm, with the command that restarts it. The runs of its searches count too.

    Args:
        training_arms: The arms that are about to get runs of the current code.
        replaced: The folders of the runs that are about to train from the beginning.
    """
    warnings = []
    for arm, overrides in study.tuning.definition.arms.items():
        found = [ledger.find_folder(ledger.names[key]) for key in plan.runs if key.arm == arm]
        folders = [folder for folder in found if folder is not None and folder not in replaced]
        if _have_different_edits(folders):
            verb = "come"
        elif arm in training_arms and list_package_edits(*folders):
            verb = "would come"
        else:
            continue
        arm_option = shlex.quote(f"{spell_arm(arm)}={shlex.join(overrides)}")
        command = f"llama-c4 tune --arm {arm_option} run.code_change=restart --folder {quote_path(study.folder)}"
        warnings.append(
            f"the runs of {arm} {verb} from different uncommitted edits of llama_c4. If the edits affect it, restart "
            f"it before you commit them: `{command}`"
        )
    return warnings


def _have_different_edits(folders: Iterable[Path]) -> bool:
    states = [state for folder in folders for state in read_package_states(folder)]
    return bool(list_differing_edits(states))
