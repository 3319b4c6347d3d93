"""The size limit of sweeps and campaign stages, checked before any job is composed."""

from __future__ import annotations

import os

from llama_c4.config.errors import ConfigError

MAX_JOBS_ENV_VAR = "LLAMA_C4_MAX_JOBS"
DEFAULT_MAX_JOBS = 10_000


def check_sweep_size(num_jobs: int, source: str) -> None:
    """Raise ConfigError if `source`, such as a sweep's axes, expands to more jobs than the limit."""
    limit = os.environ.get(MAX_JOBS_ENV_VAR) or str(DEFAULT_MAX_JOBS)
    if not limit.isdecimal() or int(limit) < 1:
        raise ConfigError(f"{MAX_JOBS_ENV_VAR}={limit}: expected a positive integer (default: {DEFAULT_MAX_JOBS}).")
    if num_jobs > int(limit):
        raise ConfigError(
            f"{source}: {num_jobs:,} jobs exceed the limit of {int(limit):,}. Use fewer values, or set the environment "
            f"variable {MAX_JOBS_ENV_VAR}={num_jobs}."
        )
