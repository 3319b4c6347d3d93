"""Split an analysis into work units for cluster jobs.

A study is one analysis of one checkpoint, and its work units are called parts. Each unit is a function call with JSON
arguments that loads its own checkpoint. Submitted jobs store the names and arguments of `measure_part` and
`state_result`, so these must not be renamed. In their names and arguments, `state` means a checkpoint.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from llama_c4.analysis.measurement import make_result_folder, merge_parts, run_part
from llama_c4.analysis.runner import Analysis, format_result, open_analysis, select_checkpoints
from llama_c4.analysis.settings import ANALYSIS_GROUP, AnalysisConfig, UpdateSelection
from llama_c4.config.errors import TrainingError
from llama_c4.dynamics.hvp_backends import use_hvp_backend


def shares(
    path: Path,
    settings: AnalysisConfig,
    overrides: list[str],
    *,
    at: UpdateSelection,
    worker: int | None,
    local_overrides: Sequence[str],
    trust_code: bool = False,
) -> Iterator[tuple[Path, str, dict[str, Any], list[dict[str, str]]]]:
    """Load and validate each checkpoint, and list its work units.

    See `run_analysis` and `open_analysis` for the arguments.

    Yields:
        The checkpoint path, the identity of its token cache, the arguments of `state_result`, and the additional
        `measure_part` arguments for each part.
    """
    for checkpoint in select_checkpoints(path, at):
        analysis = open_analysis(
            checkpoint, settings, overrides, worker, local_overrides=local_overrides, trust_code=trust_code
        )
        make_result_folder(analysis.folder)
        arguments = {
            "state": str(analysis.checkpoint),
            "settings": asdict(settings),
            "overrides": overrides,
            "worker": worker,
            **({"trust_code": True} if trust_code else {}),
        }
        yield (
            analysis.checkpoint,
            analysis.metadata["cache_identity"],
            arguments,
            [{"study": study.name, "part": part} for study in analysis.studies for part in study.parts],
        )


def measure_part(*, study: str, part: str, **of_state: Any) -> str:
    """Finish one part of a study. `of_state` holds the arguments that `shares` yields for the checkpoint.

    Raises:
        TrainingError: Another process has locked the part.
    """
    analysis = _open_from_arguments(**of_state)
    selected = next(candidate for candidate in analysis.studies if candidate.name == study)
    with use_hvp_backend(analysis.hessian, analysis.model):
        if not run_part(selected, part, analysis.folder, analysis.metadata):
            raise TrainingError(
                "another process is working on this part. When it exits, run the same command to resume."
            )
    return f"{analysis.heading}: {study}, {part}"


def state_result(**of_state: Any) -> str:
    """Merge the parts of a checkpoint's studies, and format the results like `run_analysis`.

    Raises:
        TrainingError: Some parts are unfinished.
    """
    analysis = _open_from_arguments(**of_state)
    result_paths = {study.name: merge_parts(study, analysis.folder, analysis.metadata) for study in analysis.studies}
    if unfinished := [name for name, path in result_paths.items() if path is None]:
        raise TrainingError(f"parts of {', '.join(unfinished)} are unfinished. Run the same command to resume.")
    results = [format_result(study, result_paths[study.name]) for study in analysis.studies]
    return "\n".join([analysis.heading, *filter(None, [analysis.check_recorded_loss()]), *results])


def _open_from_arguments(
    *, state: str, settings: Mapping[str, Any], overrides: list[str], worker: int | None, trust_code: bool = False
) -> Analysis:
    return open_analysis(Path(state), ANALYSIS_GROUP.restore(settings), overrides, worker, trust_code=trust_code)
