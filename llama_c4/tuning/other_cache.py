"""Read the losses of a study's runs on new seeds on another token cache, which `llama-c4 evaluate` has measured."""

from dataclasses import replace
from pathlib import Path

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import format_count, quote_path
from llama_c4.results.runs.evaluations import EvaluatedCache, find_cache, select_cache_loss
from llama_c4.results.runs.final_losses import get_final_loss
from llama_c4.results.runs.run_summary import read_run
from llama_c4.storage.checkpoint.paths import is_exported_study, list_checkpoints
from llama_c4.tuning.ledger import Ledger
from llama_c4.tuning.planner import Outcomes, Plan


def read_cache_outcomes(cache_dir: Path, plan: Plan, ledger: Ledger) -> tuple[EvaluatedCache, Outcomes]:
    """Find the cache of `--cache`, and return the outcomes of the complete confirmations with their losses on it.

    Raises:
        UserError: The cache is unknown, or a finished run has no loss on it.
    """
    outcomes = {}
    for key, outcome in ledger.collect_outcomes(with_retried=True).items():
        if key.role == "confirm" and key in plan.runs and plan.is_confirmed(key.stage, key.arm):
            outcomes[key] = outcome
    run_dirs = {key: ledger.find_folder(ledger.names[key]) for key in outcomes if outcomes[key].loss is not None}
    cache = find_cache(cache_dir, filter(None, run_dirs.values()))

    missing: dict[str, Path | None] = {}  # a run's name → its folder
    for key, run_dir in run_dirs.items():
        loss = None if run_dir is None else get_final_loss(select_cache_loss(read_run(run_dir), cache))
        outcomes[key] = replace(outcomes[key], loss=loss)
        if loss is None:
            missing[ledger.names[key]] = run_dir
    if missing:
        raise CheckpointError(
            f"--cache {cache_dir}: {ledger.folder} has {format_count(len(missing), 'run')} without a loss on this "
            f"cache at the study's context length. {_suggest_evaluation(ledger.folder, cache, missing)}"
        )
    return cache, outcomes


def _suggest_evaluation(folder: Path, cache: EvaluatedCache, missing: dict[str, Path | None]) -> str:
    setting = f"data.cache_dir={quote_path(cache.path)}"
    if is_exported_study(folder):
        return f"An export has no weights. Run `llama-c4 evaluate STUDY {setting}` on the study, and export it again."
    command = f"`llama-c4 evaluate {quote_path(folder)} {setting}`"
    if lost := [name for name, run_dir in missing.items() if run_dir is None or not list_checkpoints(run_dir)]:
        return (
            f"The weights of {format_count(len(lost), 'run')} are deleted, such as {lost[0]}. Delete any rest of their "
            f"folders, train them again with `llama-c4 resume {quote_path(folder)}`, and run {command}."
        )
    return f"Run {command}."
