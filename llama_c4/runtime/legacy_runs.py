"""Find the stored runs that a version before 0.13 may have trained differently than the user's code specifies.

Only a run's recorded version and settings decide, so no user code runs. Does not import torch.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from llama_c4.runtime.code_version import predates_version

_OPTIMIZER_KEY = re.compile(r"optim\.(groups\.[^.]+\.)?class_path")
_AFFECTS_TRAINING_KEY = re.compile(r"callbacks\.([^.]+)\.affects_training")


def list_legacy_doubts(settings: Mapping[str, Any], lineage: Sequence[Mapping[str, Any]]) -> list[str]:
    """Describe each way in which an earlier version may have trained a run wrongly.

    Args:
        settings: Dotted key → value, from the run's config.yaml.
        lineage: The lines of the run's lineage.jsonl.
    """
    if not predates_version(lineage, (0, 13)):
        return []

    doubts = []
    # The number of ranks is no criterion, because a run records it only for its last attempt.
    optimizers = [str(value) for key, value in settings.items() if value and _OPTIMIZER_KEY.fullmatch(key)]
    for class_path in dict.fromkeys(optimizers):
        if not class_path.startswith("torch.optim."):
            doubts.append(
                f"a version before 0.13 trained {class_path} wrongly if it takes the weight decay from its "
                "constructor, keeps gradients (on several ranks, with a full batch or in a CUDA graph), assigns to "
                "p.data in a CUDA graph, or resumed with a state per rank (see the changelog)"
            )

    for key, affects_training in settings.items():
        match = _AFFECTS_TRAINING_KEY.fullmatch(key)
        if match and affects_training:
            doubts.append(
                f"a version before 0.13 trained wrongly if the callback {match[1]} unfreezes a parameter that was "
                "constructed frozen, or keeps gradients on several ranks or with a full batch (see the changelog)"
            )
    return doubts
