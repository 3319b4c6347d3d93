"""Check that the arms of a study with token caches of their own are scored on the baseline's validation tokens."""

from __future__ import annotations

from collections.abc import Sequence

from llama_c4.config.errors import DataError
from llama_c4.data.cache import TokenCache
from llama_c4.launch.validation_check import list_token_mismatches
from llama_c4.tuning.planner import Remaining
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
