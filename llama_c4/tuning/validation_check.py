"""Check that the arms of a study are scored on the baseline's validation tokens."""

from collections.abc import Sequence

from llama_c4.config.errors import DataError
from llama_c4.data.cache import TokenCache, identify_validation
from llama_c4.launch.validation_check import list_token_mismatches
from llama_c4.results.runs.run_summary import read_run
from llama_c4.tuning.changes.growth import NEW_FOLDER_HINT
from llama_c4.tuning.ledger import Ledger
from llama_c4.tuning.planner import Remaining, RunKey
from llama_c4.tuning.storage import ComposedStudy


def list_validation_errors(study: ComposedStudy, remaining: Sequence[Remaining]) -> list[str]:
    """Compare each arm's cache with the baseline's, unless both have finished their runs of that stage."""
    baseline = study.tuning.baseline
    unfinished = {(work.stage, work.arm) for work in remaining}
    needed_dirs = {study.templates[pair].start.data.cache_dir for pair in unfinished}
    errors = []
    for (stage, arm), template in study.templates.items():
        if not unfinished & {(stage, arm), (stage, baseline)}:
            continue
        baseline_dir = study.templates[stage, baseline].start.data.cache_dir
        arm_dir = template.start.data.cache_dir
        if arm_dir == baseline_dir:
            continue

        for cache_dir in (baseline_dir, arm_dir):
            try:
                TokenCache.open(cache_dir)
            except DataError:
                if cache_dir not in needed_dirs:  # the checks of the runs report the others, with their commands
                    errors.append(
                        f"data.cache_dir={cache_dir}: expected the token cache of the finished runs, to check that "
                        f"{arm} and {baseline} have the same validation tokens. Restore it, or prepare it again."
                    )
        errors += list_token_mismatches({baseline_dir: baseline, arm_dir: arm})
    return list(dict.fromkeys(errors))


def list_changed_validation_errors(study: ComposedStudy, ledger: Ledger, reused: Sequence[RunKey]) -> list[str]:
    """List the caches that no longer have the validation tokens that some finished runs have recorded."""
    keys_by_cache: dict[str, list[RunKey]] = {}
    for key in reused:
        keys_by_cache.setdefault(study.templates[key.stage, key.arm].start.data.cache_dir, []).append(key)
    errors = []
    for cache_dir, keys in keys_by_cache.items():
        try:
            identity = identify_validation(TokenCache.open(cache_dir))
        except DataError:  # the checks of the runs report it
            continue
        for key in keys:
            run_dir = ledger.find_folder(ledger.names[key])
            if run_dir is None:
                continue
            run = read_run(run_dir)
            if run.final_loss is not None and run.environment.get("validation_identity") not in (None, identity):
                errors.append(
                    f"data.cache_dir={cache_dir}: expected the validation tokens that {run_dir} was scored on, so "
                    f"that new losses are comparable. Restore that cache, or {NEW_FOLDER_HINT}."
                )
                break
    return errors
