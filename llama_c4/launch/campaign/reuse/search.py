"""Find the runs that a campaign can reuse, and describe them for its forecast. Writes nothing."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from llama_c4.config.errors import ConfigError, UserError
from llama_c4.config.formatting import escape_control_characters, format_count
from llama_c4.config.identity import list_recipe_differences, recipe_identity, run_folder
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import load_config
from llama_c4.launch.campaign.candidates import CandidateRun
from llama_c4.launch.campaign.paths import copy_folder
from llama_c4.launch.campaign.plans import describe_divergence
from llama_c4.launch.campaign.promotion import Outcome, promote, rank_by_loss, restrict_recipe
from llama_c4.launch.campaign.reuse.copies import list_copied_paths
from llama_c4.launch.campaign.reuse.rules import Machine, explain_rejection, predict_precision
from llama_c4.launch.campaign.schema import CampaignDefinition
from llama_c4.launch.workload import Workload
from llama_c4.results.published.linked_folder import is_published
from llama_c4.results.runs.run_summary import RunSummary, list_run_folders, read_run
from llama_c4.runtime.file_lookup import exists
from llama_c4.storage.checkpoint.paths import RESULT_FILE
from llama_c4.storage.metrics.records import read_json
from llama_c4.storage.package_edits import has_other_package

_MAX_LISTED_REASONS = 8
_MAX_SIMILAR_RUNS = 10
"""Number of runs of other recipes that are compared with a missing run. Loading a config is slow."""


@dataclass
class Reuse:
    """The runs that a command takes from other folders.

    Attributes:
        sources: A candidate's run folder → the equal run, which may be a copy that an earlier command has made.
        rejected: An unreadable folder, or a run that resembles a missing candidate → the reason why it is not copied.
        assumed_precisions: The precisions of the sources for which the jobs' precision is not certain.
    """

    sources: dict[Path, RunSummary] = field(default_factory=dict)
    rejected: dict[Path, str] = field(default_factory=dict)
    assumed_precisions: set[str] = field(default_factory=set)

    def describe(self, num_decided: int) -> str:
        """Format the lines below a forecast that omits `num_decided` of the sources."""
        lines = [f"reuse: found {format_count(len(self.sources), 'equal run')}; the forecast omits {num_decided}."]
        if len(self.sources) > num_decided:
            lines[0] += " It is an upper bound, because a promotion or a race may select more of them."
        if self.assumed_precisions:
            precisions = " and ".join(sorted(self.assumed_precisions))
            lines.append(f"reuse: the jobs' device is not visible here, so they are assumed to use {precisions}.")

        examples = {reason: source for source, reason in self.rejected.items()}
        counts = Counter(self.rejected.values())
        for reason, count in counts.most_common(_MAX_LISTED_REASONS):
            others = f" and {count - 1} more" if count > 1 else ""
            lines.append(f"not reused: {examples[reason]}{others}: {reason.removesuffix('.')}.")
        if len(counts) > _MAX_LISTED_REASONS:
            lines.append(
                f"not reused: more runs, for {format_count(len(counts) - _MAX_LISTED_REASONS, 'other reason')}."
            )
        return "\n".join(map(escape_control_characters, lines))


def find_reusable_runs(workload: Workload, folders: Sequence[Path]) -> Reuse:
    """Match the runs below some folders, and a campaign's waiting copies, with its candidates that have not started."""
    reuse = Reuse()
    by_identity = _index_runs(folders, reuse.rejected)
    arrays = {array.name: array for array in workload.arrays}
    identities = set()
    unmatched = []
    for stage, runs in workload.runs.items():
        machine = None  # predicting it may query the scheduler
        for run in runs:
            identity = recipe_identity(run.config)
            identities.add(identity)
            target = run_folder(run.config)
            if exists(target):
                continue
            paths = sorted(by_identity.get(identity, ()), key=partial(_rank_source, stage=stage))
            if exists(copy_folder(target)):
                paths.insert(0, copy_folder(target))
            if not paths:
                unmatched.append(run.config)
                continue
            machine = machine or Machine(workload.predict_device(arrays[stage]), workload.is_local)
            _choose_source(reuse, paths, run.config, machine)

    other_recipes = [paths[0] for identity, paths in by_identity.items() if identity not in identities]
    reuse.rejected.update(_explain_similar_runs(other_recipes, unmatched))
    return reuse


def _index_runs(folders: Sequence[Path], rejected: dict[Path, str]) -> dict[str, list[Path]]:
    """Map each identity to its run folders, and add the unreadable folders to `rejected`."""
    by_identity: dict[str, list[Path]] = {}
    for folder in folders:
        if not folder.is_dir():
            raise ConfigError(f"--reuse {folder}: not a folder. Pass a campaign's folder, or another folder of runs.")
        denied: list[Path] = []
        for path in list_run_folders(folder, denied):
            try:
                if is_published(path):
                    rejected[path] = "exported, or trained by another program"
                    continue
                identity = read_json(path / RESULT_FILE, []).get("recipe_identity")  # much faster than the config
                identity = str(identity or recipe_identity(load_config(path)))
                by_identity.setdefault(identity, []).append(path)
            except (UserError, PermissionError, FileNotFoundError) as error:
                rejected[path] = str(error)
        rejected.update(dict.fromkeys(denied, "permission denied"))
    return by_identity


def _rank_source(path: Path, *, stage: str) -> tuple[bool, bool]:
    """Prefer the current code, and then a stage's own run if several stages have trained the recipe."""
    with suppress(PermissionError):  # reported if no other run is chosen
        return has_other_package(path), path.parent.name != stage
    return True, True


def _choose_source(reuse: Reuse, paths: Sequence[Path], config: RunConfig, machine: Machine) -> None:
    """Record the first run that can replace a candidate, or else the reason against each."""
    reasons = {}
    for path in paths:
        try:
            run = read_run(path)
            reasons[path] = explain_rejection(run, config, machine)
            if reasons[path]:
                continue
            list_copied_paths(path)  # raises if the copy would fail
        except (UserError, PermissionError, FileNotFoundError) as error:
            reasons[path] = str(error)
            continue
        reuse.sources[run_folder(config)] = run
        precision, is_assumed = predict_precision(config, machine)
        if is_assumed:
            reuse.assumed_precisions.add(precision)
        return
    reuse.rejected.update(reasons)


def _explain_similar_runs(paths: Sequence[Path], configs: Sequence[RunConfig]) -> Iterator[tuple[Path, str]]:
    """Yield the differences of the runs whose names equal a candidate's up to the hash: same size, rate and seed."""
    namesakes: dict[str, list[RunConfig]] = {}
    for config in configs:
        namesakes.setdefault(run_folder(config).name.rpartition("-")[0], []).append(config)
    for name, candidates in namesakes.items():
        similar = [path for path in paths if path.name.startswith(f"{name}-")]
        for path in similar[:_MAX_SIMILAR_RUNS]:
            try:
                saved = load_config(path)
            except UserError as error:
                yield path, str(error)
                continue
            differences = min((list_recipe_differences(saved, config) for config in candidates), key=len)
            yield path, f"another recipe (run → campaign): {'; '.join(differences)}"


def list_decided_runs(
    definition: CampaignDefinition, candidates: Mapping[str, Sequence[CandidateRun]], sources: Mapping[Path, RunSummary]
) -> Iterator[Path]:
    """Yield the folders in `sources` that are certain to be planned, up to the first missing run or race."""
    promoted: Sequence[Mapping[str, object]] = [{}]
    for stage, stage_runs in candidates.items():
        keys = definition.inherited_keys(stage)
        seeds = definition.list_rounds(stage)[0].seeds
        runs = [run for run in stage_runs if run.seed in seeds and restrict_recipe(run.recipe, keys) in promoted]
        targets = [run_folder(run.config) for run in runs]
        yield from (target for target in targets if target in sources)

        rule = definition.stages[stage].promote
        if rule is None or rule.seeds or not all(target in sources for target in targets):
            return
        outcomes = []
        for run, target in zip(runs, targets, strict=True):
            source = sources[target]
            loss = None if describe_divergence(source) else source.final_loss
            ties = run.get_settings(rule.ties)
            outcomes.append(Outcome(recipe=run.recipe, seed=run.seed, label=run.label, loss=loss, ties=ties))
        promoted = promote(rank_by_loss(outcomes, ties=rule.ties), top=rule.top, keys=definition.promoted_keys(stage))
