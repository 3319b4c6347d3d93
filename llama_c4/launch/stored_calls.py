"""Find the function that a job folder names. Add an entry here whenever such a function is moved or renamed."""

import pkgutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from llama_c4.storage.checkpoint.paths import is_tuning_folder

RENAMED_CALLS = {
    "llama_c4.analysis.shares:measure_part": "llama_c4.analysis.jobs:measure_part",
    "llama_c4.analysis.shares:state_result": "llama_c4.analysis.jobs:merge_results",
    "llama_c4.campaign.select:select_slot": "llama_c4.launch.campaign.select:select_slot",
    "llama_c4.launch.campaign.tuning_report:report_slot": "llama_c4.tuning.jobs:report_slot",
    "llama_c4.launch.tune.jobs:report_slot": "llama_c4.tuning.jobs:report_slot",
    "llama_c4.launch.tune.jobs:train_and_advance": "llama_c4.tuning.jobs:train_and_advance",
}
"""Stored name → the function's present name."""


def resolve_call(call: str, folder: Path) -> Callable[..., Any]:
    """Import the function that a job of `folder` names as `module:function`.

    The files keep the stored name, because a job that runs with its own copy of llama_c4 knows only that one.
    """
    call = RENAMED_CALLS.get(call, call)
    if call == "llama_c4.launch.campaign.select:select_slot" and is_tuning_folder(folder):
        call = "llama_c4.tuning.jobs:report_slot"  # a study of version 0.9 has a campaign's selection jobs
    function: Callable[..., Any] = pkgutil.resolve_name(call)
    return function
