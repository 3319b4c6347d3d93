"""Analysis settings: `analysis.KEY=VALUE` overrides of `conf/analysis.yaml`, and the `--at` option."""

from collections.abc import Sequence
from typing import Literal, cast

from llama_c4.config.auxiliary import AuxiliaryGroup
from llama_c4.config.conf_files import conf_dir
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import Seed, frozen, observation
from llama_c4.config.yaml_io import read_tree


@frozen
class AnalysisConfig:
    """Settings of `llama-c4 analyse`. They are not part of a run's config or identity."""

    measures: tuple[Literal["curvature", "alignment", "line"], ...] = observation(min_length=1)
    """Analyses to run. curvature: extreme Hessian eigenvalues, sharpness, spectral density and gradient noise scale on
    a fixed sample of training sequences (the probe set). alignment: curvature along gradient noise, random directions
    and workers' deviations from their mean, over the data of one evaluation interval. line: the loss along the next
    update, for the whole model and for each layer.
    """
    seed: Seed = observation()
    """Seed for random directions and batch sampling."""
    batch_size: int | None = observation(gt=0)
    """Maximum number of sequences differentiated at once, which determines memory use. null uses one eighth of the
    probe set (one sequence for a Hugging Face model), or training.micro_batch_size for alignment.
    """
    probe_sequences: int = observation(ge=2)
    """Curvature and line: number of sequences in the probe set, evenly spaced over the run's training data."""
    context_length: int | None = observation(gt=0, default=None)
    """Curvature and line: length of the probe set's sequences. null uses model.context_length, or at most 1024 for a
    Hugging Face model.
    """
    probe_set: str | None = observation()
    """Curvature and line: probe set file to use, with its stored batching, instead of probe_sequences,
    context_length and batch_size. Runs that record dynamics save such a file.
    """
    eigenvalues: int = observation(gt=0)
    """Curvature: number of eigenvalues at each end of the spectrum."""
    tolerance: float = observation(gt=0, lt=1)
    """Curvature: Lanczos tolerance for each eigenvalue's residual, relative to the largest eigenvalue."""
    max_products: int = observation(gt=1)
    """Curvature: maximum Hessian-vector products per Lanczos run. Each stores a model-sized vector."""
    density_samples: int = observation(gt=0)
    """Curvature: random vectors for the spectral density and the trace. A standard error needs at least two."""
    density_steps: int = observation(gt=1)
    """Curvature: Lanczos steps per random vector."""
    epochs: tuple[Literal["seen", "unseen"], ...] = observation(min_length=1)
    """Alignment: data to use. seen: that of the first evaluation interval. unseen: the same number of tokens, from the
    part of the corpus that the run never trained on.
    """
    updates: int | None = observation(gt=0)
    """Alignment: use only this many updates of the evaluation interval; null uses all."""
    noise_samples: int = observation(gt=0)
    """Alignment: batches sampled without replacement for gradient noise, capped at the number in the data."""
    random_samples: int = observation(gt=0)
    """Alignment: number of Rademacher (±1) directions, used as the baseline."""
    consensus: bool = observation()
    """Alignment: in decentralized training, also measure each worker's deviation from the workers' mean."""
    directions_at_once: int = observation(gt=0)
    """Alignment: directions per pass over the data, each a model-sized vector. A pass is also the unit of work that is
    distributed over processes.
    """


ANALYSIS_GROUP = AuxiliaryGroup(
    AnalysisConfig,
    name="analysis",
    subject="an analysis",
    sweep_hint="an analysis cannot be swept. Write a list as [A,B]",
)

ANALYSIS_KEYS = ("runtime.", "data.cache_dir", "dynamics.hessian")
"""Prefixes of the run's own config keys that an analysis may override, in addition to `analysis.*`."""

UpdateSelection = tuple[int, ...] | Literal["all"] | None
"""Updates whose checkpoints are analyzed. None selects the latest checkpoint."""


def parse_analysis_config(overrides: Sequence[str]) -> AnalysisConfig:
    """Build the analysis config from `analysis.KEY=VALUE` overrides.

    Raises:
        ConfigError: Lists every invalid override.
    """
    return ANALYSIS_GROUP.parse_overrides(overrides, read_tree(conf_dir() / "analysis.yaml"))


def parse_at(text: str | None) -> UpdateSelection:
    """Parse the value of `--at`: `120`, `40,80` or `all`.

    Raises:
        ConfigError: The value has another form.
    """
    if text is None or text == "all":
        return cast("UpdateSelection", text)
    items = text.split(",")
    if not all(item.isdecimal() for item in items):
        raise ConfigError(f"--at={text}: expected an update number (120), a list (40,80) or all.")
    return tuple(map(int, items))
