"""The command `analyse`: states in, files under `dynamics/analysis` of the run out."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from llama_c4.analysis.alignment import AlignmentStudy
from llama_c4.analysis.checkpoints import Subject, states_at, subject_of
from llama_c4.analysis.curvature import CurvatureStudy
from llama_c4.analysis.epoch_data import open_epoch
from llama_c4.analysis.line_probe import LineStudy
from llama_c4.analysis.measurement import Study, run_study
from llama_c4.analysis.recorded_loss import compared_with_record
from llama_c4.analysis.settings import AnalysisConfig, At
from llama_c4.analysis.stability_threshold import threshold_of
from llama_c4.checkpoint.paths import run_folder_of
from llama_c4.checkpoint.rebuild_weights import step_after
from llama_c4.checkpoint.weights import StoredWeights, load_optimizer, load_weights
from llama_c4.config.compose import parse_config
from llama_c4.config.errors import CheckpointError, DataError
from llama_c4.config.schema import HessianForm, RunConfig
from llama_c4.data.cache import TokenCache
from llama_c4.dynamics.flat_params import FlatLayout
from llama_c4.dynamics.hvp_backends import HESSIANS, measured_by
from llama_c4.dynamics.objective import ProbeSet
from llama_c4.dynamics.probe_files import load_probe_set
from llama_c4.dynamics.probe_sets import spread_set
from llama_c4.dynamics.recording.progress import MeasurementProgress
from llama_c4.model.language_model import LanguageModel
from llama_c4.run.build import model_of, trained_cache_of
from llama_c4.run.estimate import plan_of
from llama_c4.runtime.atomic_io import read_json
from llama_c4.runtime.device_and_precision import Runtime, build_runtime
from llama_c4.runtime.stop_signals import ended_by_signals


def run_analysis(path: Path, settings: AnalysisConfig, overrides: list[str], *, at: At, worker: int | None) -> int:
    """Measure states, print what came out, and keep it beside the run.

    Several processes that are given the same command share the work; the last one to end has all of it.

    Args:
        path: A run folder, an export of an epoch, or a state file.
        overrides: Of runtime.* and data.cache_dir.
        at: Updates whose states are taken, of a run folder; None takes the furthest.
        worker: One packed worker; None takes the model, or the workers' mean.
    Returns:
        0, also where other processes are still at work.
    Raises:
        CheckpointError: No such state or worker, or it was trained on another cache than the one in place.
        DataError: The cache is missing or damaged, or lacks tokens that are asked for.
        ConfigError: A faulty override.
    """
    with ended_by_signals():
        for state in told_states(path, at):
            one = open_analysis(state, settings, overrides, worker)
            print(one.heading, flush=True)
            if compared := one.compared_with_record():
                print(compared, flush=True)
            for study in one.studies:
                with measured_by(one.hessian, one.model):
                    place = run_study(study, one.folder, one.head)
                print(told(study, place), flush=True)
    return 0


def told_states(path: Path, at: At) -> list[Path]:
    """As `states_at`; damaged ones are told."""
    states, faults = states_at(path, at)
    _tell_passed_over(faults)
    return states


def _tell_passed_over(faults: Iterable[str]) -> None:
    for fault in faults:
        print(f"{fault}; passed over", file=sys.stderr)


@dataclass(frozen=True, eq=False)
class Analysis:
    """All that is to be measured of one state, checked and ready to begin.

    Attributes:
        state: The file or export that was read.
        head: What every record about it begins with.
        folder: Of its results.
        heading: A line for people.
    """

    state: Path
    model: LanguageModel
    hessian: HessianForm
    studies: Sequence[Study]
    head: Mapping[str, Any]
    folder: Path
    heading: str
    compared_with_record: Callable[[], str | None]


def open_analysis(
    path: Path, settings: AnalysisConfig, overrides: list[str], worker: int | None, *, here: Sequence[str] = ()
) -> Analysis:
    """Read a state and make what measures it.

    Args:
        path: As of `run_analysis`.
        here: More overrides, of a machine that only looks at what another one is to do.
    Raises:
        UserError: As `run_analysis`.
    """
    stored = load_weights(path)
    _tell_passed_over(stored.passed_over)
    header = stored.header
    config = parse_config(header.config, overrides, source=stored.path)  # checked before `here` hides anything
    if here:
        config = parse_config(header.config, [*overrides, *here], source=stored.path)
    subject = subject_of(stored, config.topology, worker)
    trained = build_runtime(config.runtime)
    # Products in bfloat16 have no second derivative worth the name: curvature is that of the loss in float32.
    runtime = replace(trained, precision="float32" if trained.precision == "bfloat16" else trained.precision)
    cache = trained_cache_of(config, header.cache_identity, state=stored.path)
    model = model_of(config, trained)  # a forced attention kernel may be one for bfloat16 alone
    model.load_state_dict(dict(subject.weights))
    bench = _Bench(settings, config, cache, runtime, stored, subject, model, worker)

    def compared() -> str | None:
        home = run_folder_of(stored.path)
        found = home and compared_with_record(home, subject.update, config, cache, model, trained)
        return f"  {found}" if found else None

    return Analysis(
        state=stored.path,
        model=model,
        hessian=config.dynamics.hessian,
        studies=[study for measure in settings.measures for study in STUDIES[measure](bench)],
        head={
            "state": stored.path.name,
            "update": subject.update,
            "targets": stored.position.sequences * config.model.context_length,
            "model": subject.name,
            "weights": subject.digest,
            "recipe_identity": header.recipe_identity,
            "cache_identity": header.cache_identity,
            "dtype": runtime.precision,
            **({} if config.dynamics.hessian == "exact" else {"hessian": config.dynamics.hessian}),
        },
        folder=subject.folder,
        heading=f"{stored.path} ({stored.position}, {subject.name.replace('_', ' ')})",
        compared_with_record=compared,
    )


@dataclass(frozen=True, eq=False)
class _Bench:
    """All that a study may be made of."""

    settings: AnalysisConfig
    config: RunConfig
    cache: TokenCache
    runtime: Runtime
    stored: StoredWeights
    subject: Subject
    model: LanguageModel
    worker: int | None


def _curvature(bench: _Bench) -> list[Study]:
    probe_set = _probe_set(bench)
    saved = load_optimizer(bench.stored, bench.worker)
    threshold = threshold_of(bench.config, bench.model, saved, update=bench.subject.update, worker=bench.worker)
    hessian = HESSIANS[bench.config.dynamics.hessian]
    return [CurvatureStudy(bench.model, probe_set, threshold, bench.settings, _waiting(), hessian=hessian)]


def _line(bench: _Bench) -> list[Study]:
    """Raises CheckpointError where the update that follows the state is not known."""
    place, subject, number = bench.stored.path, bench.subject, bench.subject.update + 1
    home = run_folder_of(place)
    try:
        if home is None or bench.stored.workers:
            raise CheckpointError(f"{place}: is no state of one model in its run folder")
        step = step_after(home, subject.update, subject.weights)
    except CheckpointError as error:
        raise CheckpointError(
            f"analysis.measures=line takes update {number}, which follows the state; choose an earlier one with --at, "
            f"or leave line out: {error}"
        ) from error
    if still := subject.weights.keys() - step.keys():
        print(f"update {number} is stored without {', '.join(sorted(still))}, which stand still", flush=True)
    whole = {name: step.get(name, torch.zeros(())).double().expand_as(own) for name, own in subject.weights.items()}
    change = FlatLayout.of_model(bench.model).flatten(whole)
    return [LineStudy(bench.model, _probe_set(bench), change.to(bench.model.output_head), _waiting())]


def _probe_set(bench: _Bench) -> ProbeSet:
    if bench.settings.probe_set is not None:
        return _saved_set(bench, bench.settings.probe_set)
    config, settings, cache = bench.config, bench.settings, bench.cache
    length = config.model.context_length
    trained = min(plan_of(config).total_blocks, cache.train.num_blocks(length))
    if config.data.fixed_tokens is not None:
        trained = config.data.fixed_tokens // length
    wanted = min(settings.probe_sequences, trained)
    if wanted < settings.probe_sequences:
        print(f"the run was trained on {trained} sequences: all of them are the probe set", flush=True)
    return spread_set(
        cache.train,
        num_blocks=trained,
        wanted=wanted,
        batch_size=min(settings.batch_size or wanted, max(1, wanted // PROBE_BATCHES)),
        context_length=length,
        device=bench.runtime.device,
    )


def _saved_set(bench: _Bench, path: str) -> ProbeSet:
    """Raises DataError for a set that is damaged, of another model, or without halves."""
    found, model = load_probe_set(Path(path), device=bench.runtime.device), bench.config.model
    largest = max(int(batch.tokens.max()) for batch in found.batches)
    length = max(batch.tokens.shape[1] for batch in found.batches)
    if largest >= model.vocab_size or length > model.context_length:
        raise DataError(
            f"analysis.probe_set={path}: has token {largest} and sequences of {length}, beyond this model's "
            f"model.vocab_size={model.vocab_size} or model.context_length={model.context_length}; take another"
        )
    if len(found.batches) < 2:
        raise DataError(f"analysis.probe_set={path}: has one batch, and errors need two; take a larger set")
    return found


def _alignment(bench: _Bench) -> list[Study]:
    settings, config = bench.settings, bench.config
    epochs = [
        open_epoch(
            config,
            bench.cache,
            name=name,
            worker=bench.worker,
            num_updates=settings.updates,
            device=bench.runtime.device,
        )
        for name in settings.epochs
    ]
    workers = bench.subject.workers if settings.consensus else []
    batch_size = settings.batch_size or config.training.micro_batch_size
    hessian = HESSIANS[config.dynamics.hessian]
    return [
        AlignmentStudy(
            bench.model, epoch, workers, settings, batch_size=batch_size, waiting=_waiting(), hessian=hessian
        )
        for epoch in epochs
    ]


def _waiting() -> MeasurementProgress:
    return MeasurementProgress(lambda text: print(f"  {text}", flush=True))


STUDIES: dict[str, Callable[[_Bench], list[Study]]] = {"curvature": _curvature, "alignment": _alignment, "line": _line}
"""Name in `analysis.measures` → studies of one state; all are made, and so checked, before the first begins."""
PROBE_BATCHES = 8
"""Least number of batches that a probe set is cut into: its halves and its noise need some."""


def told(study: Study, place: Path | None) -> str:
    """The result of a study in lines for people."""
    if place is None:
        return f"  {study.name}: other processes are at work on parts of it; the last one tells the result"
    record: dict[str, Any] = read_json(place)
    return "\n".join([f"  {study.name} ({place}):", *(f"    {line}" for line in lines(record))])


def lines(record: Mapping[str, Any]) -> list[str]:
    """One line for each group of numbers, `KIND/NAME` being of the group KIND; each with its error where it has one.

    Residuals and the asymmetry of blocks are left to the file: whether they are small is said by `is_converged`. So is
    all that a line probe found out about single blocks, but for the change of the loss.
    """
    groups = dict.fromkeys(key.partition("/")[0] for key in record if "/" in key)
    return [f"{group}: {', '.join(_numbers(record, group))}" for group in groups]


def _numbers(record: Mapping[str, Any], group: str) -> list[str]:
    own = {key.partition("/")[2]: value for key, value in record.items() if key.startswith(f"{group}/")}
    return [
        f"{name.replace('_', ' ')} {_shown(value)}{_error(own.get(f'{name}_error'))}"
        for name, value in own.items()
        if not name.endswith(("_error", "_nonfinite")) and "_residual" not in name and not name.startswith("asymmetry/")
        if group != "line" or "/" not in name or name.startswith("change/")
    ]


def _shown(value: object) -> str:
    return f"{value:.4g}" if isinstance(value, float) else "none" if value is None else str(value)


def _error(value: float | None) -> str:
    return "" if value is None else f" ± {value:.1g}"
