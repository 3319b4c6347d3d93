"""Report Hydra settings that the launchers do not apply."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence

from llama_c4.config.compose import read_hydra_settings
from llama_c4.config.overrides import HYDRAS_PLACES
from llama_c4.config.wording import show


def warn_about_directories(jobs: Iterable[Sequence[str]]) -> None:
    """Warn if a config file of any job, given by its overrides, sets Hydra's working or output directory."""
    settings = {key: value for overrides in jobs for key, value in read_hydra_settings(overrides).items()}
    for key, value in settings.items():
        if key.startswith(HYDRAS_PLACES):
            print(
                f"warning: {key}={show(value)} is ignored: jobs keep the current working directory and write to "
                "run.output_dir. Set run.output_dir and remove this setting from the config file.",
                file=sys.stderr,
            )
