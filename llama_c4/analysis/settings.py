"""What an analysis measures, and at which updates: `analysis.KEY=VALUE` words over `conf/analysis.yaml`, and `--at`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, cast

from llama_c4.config.auxiliary import SideGroup
from llama_c4.config.conf_files import conf_dir
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import Seed, frozen, observation
from llama_c4.config.yaml_io import read_tree


@frozen
class AnalysisConfig:
    """What `llama-c4 analyse` measures of a state, and on what; no part of a run's configuration or identity."""

    measures: tuple[Literal["curvature", "alignment", "line"], ...] = observation(min_length=1)
    """curvature: extreme eigenvalues, sharpness, density and noise scale on a probe set. alignment: quadratic forms of
    gradient noise, random signs and distances of packed workers with the Hessian of a whole epoch. line: the loss along
    the update that follows, and along the step of each block alone."""
    seed: Seed = observation()
    """Of random directions and of the choice of batches."""
    batch_size: int | None = observation(gt=0)
    """Most sequences that are differentiated at once, which decides memory; null takes an eighth of the probe set, and
    training.micro_batch_size for the alignment."""
    probe_sequences: int = observation(ge=2)
    """Curvature and line: sequences of the probe set, spread evenly over the training data of the run."""
    probe_set: str | None = observation()
    """Curvature and line: file of a probe set, taken with its own batches in place of probe_sequences and batch_size; a
    run that measures its dynamics leaves one."""
    eigenvalues: int = observation(gt=0)
    """Curvature: so many at each end of the spectrum."""
    tolerance: float = observation(gt=0, lt=1)
    """Curvature: largest residual of an eigenvalue, relative to the largest eigenvalue."""
    max_products: int = observation(gt=1)
    """Curvature: most Hessian products for the eigenvalues of one matrix; as many vectors of the model's size are
    kept."""
    density_samples: int = observation(gt=0)
    """Curvature: random starts for the spectral density and the trace; two or more give an error."""
    density_steps: int = observation(gt=1)
    """Curvature: products of each start."""
    epochs: tuple[Literal["seen", "unseen"], ...] = observation(min_length=1)
    """Tokens of the alignment. seen: the first virtual epoch again; unseen: as many behind all that was trained on."""
    updates: int | None = observation(gt=0)
    """So many updates of that epoch alone; null takes all."""
    noise_samples: int = observation(gt=0)
    """Batches whose gradient noise is measured, drawn without replacement; all where the epoch has fewer."""
    random_samples: int = observation(gt=0)
    """Random directions with elements ±1, as the reference."""
    consensus: bool = observation()
    """Packed workers: also their distances from the mean."""
    directions_at_once: int = observation(gt=0)
    """Directions that one pass over the epoch takes, each a vector of the model's size. Such a pass is also what
    several processes share out."""


GROUP = SideGroup(
    AnalysisConfig, head="analysis", noun="an analysis", single="an analysis takes one; type a list as [A,B]"
)

ANALYSIS_KEYS = ("runtime.", "data.cache_dir", "dynamics.hessian")
"""What of a run's settings an analysis may change."""

At = tuple[int, ...] | Literal["all"] | None
"""Updates whose states are wanted; None is the furthest one."""


def analysis_of_words(words: Sequence[str]) -> AnalysisConfig:
    """The settings of one analysis.

    Args:
        words: As typed, `analysis.KEY=VALUE`.
    Raises:
        ConfigError: With every fault.
    """
    return GROUP.of_words(words, read_tree(conf_dir() / "analysis.yaml"))


def parse_at(text: str | None) -> At:
    """What `--at` says: `120`, `40,80` or `all`.

    Raises:
        ConfigError: It is something else.
    """
    if text is None or text == "all":
        return cast("At", text)
    words = text.split(",")
    if not all(word.isdecimal() for word in words):
        raise ConfigError(f"--at={text} names no updates; type one such as 120, several as 40,80, or all")
    return tuple(map(int, words))
