"""Read the training dynamics (norms, curvature, gradient noise) of a run of github.com/shawnghu/nanogpt-fullbatch.

That repository measures them during training (`instr/fb_hooks.py`) and at checkpoints (`posthoc_curvature.py`). In both
cases, step t is measured at the weights after t updates, in the direction of update t + 1.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any
from zipfile import BadZipFile

from llama_c4.storage.checkpoint.paths import ARRAYS_FOLDER, PUBLISHED_ANALYSES, SCALARS_FILE
from llama_c4.studies.published.readers.files import RunFiles
from llama_c4.studies.published.readers.foreign_run import make_dynamics_record

METRIC_NAMES = {
    "norm/weights": "norm/weight",
    "gns/B_simple_tokens": "gns/b_simple_of_set",
    "gns/frac_mb_neg_align_prevG": "gns/anti_aligned",
    "line/g_dot_u": "line/slope",
    "line/uHu_fit": "line/curvature",
    "line/dL_actual": "line/change",
    "curv/uHv": "curv/update_quadratic",
    "curv/uHv_over_vv": "curv/update",
    "curv/gHv_over_vv": "curv/grad",
    "curv/uHu_over_neg2gu": "curv/stability_ratio",
    "sharp/lambda_max": "extremes/top_1",
    "sharp/lambda_min": "extremes/bottom_1",
}
"""Name in nanogpt-fullbatch → name of the same quantity in llama_c4."""
_SINGULAR_VALUES = re.compile(r"spec/sv/([wgu])/(\w+)/(\w+)")
_TENSOR_NAMES = {"w": "weight", "g": "grad", "u": "update"}
# Their eff_rank uses the entropy of σ²/Σσ² and our effective_rank uses that of σ/Σσ, so the names must differ.
_SUMMARY_NAMES = {"top": "largest", "eff_rank": "energy_rank"}


def read_dynamics(files: RunFiles, batch_tokens: int | None) -> list[dict[str, Any]]:
    """Read the measurements made during training, then those made at checkpoints."""
    # metrics.jsonl repeats the scalars, which helps when dynamics/ was not downloaded.
    logged = files.read_jsonl(SCALARS_FILE) or files.metrics
    analyses = sorted((files.folder / PUBLISHED_ANALYSES).glob("step_*.json"))
    posthoc = [files.read_json(path.relative_to(files.folder)) for path in analyses]
    records = []
    for rows in (logged, posthoc):
        for row in rows:
            step, statistics = row.get_integer("step"), row.statistics()
            if step is None or not statistics:
                continue
            if step == 0:  # the authors mark the eigenvalues at initialization as not meaningful
                statistics = {key: value for key, value in statistics.items() if not key.startswith("sharp/")}
            curve = _read_line_probe(files, step) if rows is logged and "line/a_star" in statistics else {}
            records.append(make_dynamics_record(step, batch_tokens) | translate_statistics(statistics) | curve)
    return records


def translate_statistics(statistics: Mapping[str, float]) -> dict[str, float]:
    """Convert statistics to our names and signs. A statistic without a counterpart keeps its name."""
    translated = {}
    for key, value in statistics.items():
        if match := _SINGULAR_VALUES.fullmatch(key):
            tensor, parameter_group, summary = match.groups()
            translated[f"spec/sv/{_TENSOR_NAMES[tensor]}/{_SUMMARY_NAMES.get(summary, summary)}/{parameter_group}"] = (
                value
            )
        elif key == "cos/grad_update":
            translated["cos/update_descent"] = -value
        else:
            translated[METRIC_NAMES.get(key, key)] = value
    sharpness = statistics.get("sharp/adam_precond_lambda_max")
    if sharpness is not None and (threshold := statistics.get("sharp/adam_eos_threshold_min_beta1")):
        translated["adam_precond/over_threshold"] = sharpness / threshold
    return translated


def _read_line_probe(files: RunFiles, step: int) -> dict[str, list[float]]:
    """Read the loss along the update u, converting the stored L(θ + a·u) to L(θ + a·u) - L(θ) for a ≠ 0."""
    path = files.folder / ARRAYS_FOLDER / f"step_{step:06d}.npz"
    if not path.is_file():
        return {}
    import numpy as np  # slow to import, and most listings of runs never get here

    try:
        with path.open("rb") as file, np.load(file, allow_pickle=False) as arrays:
            points, losses = arrays["line_alphas"], arrays["line_losses"]
        changes = losses - losses[points == 0].item()
    except (OSError, ValueError, LookupError, EOFError, BadZipFile) as error:
        files.errors.append(f"{path}: cannot read the line probe ({error})")
        return {}
    is_valid = (points != 0) & np.isfinite(changes)
    return {"line/points": points[is_valid].tolist(), "line/changes": changes[is_valid].tolist()}
