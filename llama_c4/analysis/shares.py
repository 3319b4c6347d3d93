"""An analysis in pieces that other processes do: each is a call with plain arguments, and finds its state by itself."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, cast

from llama_c4.analysis.measurement import put_together, run_part
from llama_c4.analysis.partial_results import make_place
from llama_c4.analysis.runner import Analysis, open_analysis, told, told_states
from llama_c4.analysis.settings import GROUP, AnalysisConfig, At
from llama_c4.config.errors import TrainingError
from llama_c4.dynamics.hvp_backends import measured_by


def shares(
    path: Path,
    settings: AnalysisConfig,
    overrides: list[str],
    *,
    at: At,
    worker: int | None,
    here: Sequence[str],
) -> Iterator[tuple[Path, dict[str, Any], list[dict[str, str]]]]:
    """The work on each state, which is opened and checked as for the work itself.

    Args:
        path, settings, overrides, at, worker: As of `run_analysis`.
        here: As of `open_analysis`.
    Yields:
        The state; the arguments of `state_result`; and for every part of it what `measure_part` takes beside them.
    """
    for state in told_states(path, at):
        one = open_analysis(state, settings, overrides, worker, here=here)
        make_place(one.folder)
        of_state = {
            "state": str(one.state),
            "settings": asdict(cast("Any", settings)),
            "overrides": overrides,
            "worker": worker,
        }
        yield (
            one.state,
            of_state,
            [{"study": study.name, "part": part} for study in one.studies for part in study.parts],
        )


def measure_part(*, study: str, part: str, **of_state: Any) -> str:
    """Do what is left of a part.

    Raises:
        TrainingError: Another process is doing it.
    """
    one = _opened(**of_state)
    own = next(found for found in one.studies if found.name == study)
    with measured_by(one.hessian, one.model):
        if not run_part(own, part, one.folder, one.head):
            raise TrainingError("another process is at work on it; when that has ended, the same command goes on")
    return f"{one.heading}: {study}, {part}"


def state_result(**of_state: Any) -> str:
    """Put the parts of a state together, and tell the result as `run_analysis` does.

    Raises:
        TrainingError: Some are not done.
    """
    one = _opened(**of_state)
    places = {study.name: put_together(study, one.folder, one.head) for study in one.studies}
    if open_ones := [name for name, place in places.items() if place is None]:
        raise TrainingError(f"parts of {', '.join(open_ones)} are not done; the same command goes on")
    results = [told(study, places[study.name]) for study in one.studies]
    return "\n".join([one.heading, *filter(None, [one.compared_with_record()]), *results])


def _opened(*, state: str, settings: Mapping[str, Any], overrides: list[str], worker: int | None) -> Analysis:
    return open_analysis(Path(state), GROUP.of_record(settings), overrides, worker)
