"""The `topology` section: one model, or the workers of decentralized training."""

from typing import Annotated, Literal

from pydantic import Field

from llama_c4.config.schema.base import CustomClass, Seed, frozen, recipe


@frozen
class SyncConfig:
    """Ordinary synchronous training of one model."""

    name: Literal["sync"] = recipe()
    """Training topology. sync trains one model. Select it with topology=CHOICE."""

    # The answers of a single model to the questions that `PackedConfig` defines.
    is_mixing = has_independent_workers = has_outer_optimizer = False
    num_data_shards = 1
    adaptive_start_frac = rule = None

    @property
    def is_packed(self) -> Literal[False]:
        return False

    def is_mid_round(self, num_updates: int) -> bool:
        return False


@frozen
class AdaptiveConsensusConfig:
    """Weaken gossip mixing in the final phase by the factor (learning rate / its maximum in that phase)^p."""

    start_frac: float = recipe(ge=0, le=1)
    """Fraction of the run after which adaptive consensus starts. Earlier updates use full mixing."""
    p: float = recipe(ge=0)
    """Exponent p of the mixing strength, (learning rate / its maximum in the adaptive phase)^p. 0 always mixes fully.
    """


@frozen
class OuterConfig:
    """Outer optimizer: SGD with Nesterov momentum on the change of the parameters over a round of local steps."""

    lr: float = recipe(gt=0)
    """Outer learning rate: the factor on a worker's parameter change over a round. It is constant."""
    momentum: float = recipe(ge=0, lt=1)
    """Outer Nesterov momentum. 0 disables it."""


@frozen
class PackedConfig:
    """Decentralized training: N workers with their own optimizers, mixed by gossip, in one process or across ranks."""

    name: Literal[
        "complete",
        "one_peer_ring",
        "one_peer_exponential",
        "reciprocal_ring",
        "reciprocal_exponential",
        "static_ring",
        "static_exponential",
        "random_matching",
        "matrix",
        "identity",
    ] = recipe()
    """Gossip graph, which determines the workers that average their parameters in each update. identity never mixes,
    which gives N independent runs.
    """
    num_workers: int = recipe(gt=0, le=1024)
    """Number of workers (N), each with its own copy of the model."""
    scheme: Literal["awc", "atc"] = recipe()
    """Order of mixing and updating. awc (adapt while combine) mixes the parameters and applies the local updates to the
    result. atc (adapt then combine) updates first and then mixes.
    """
    streams: Literal["split", "shared", "separate"] = recipe()
    """Assignment of data to workers. split shards one stream: worker i reads sequences i, i + N, …. shared gives all
    workers the same sequences. separate gives each worker a stream with its own seed. shared and separate require
    topology.name=identity.
    """
    adaptive_consensus: AdaptiveConsensusConfig | None = recipe()
    """Adaptive consensus: weaken mixing toward the end of training. null mixes fully in every update."""
    matching_seed: Seed | None = recipe()
    """Seed of the worker pairs that random_matching draws in each update. null for other topologies."""
    matrix_file: str | None = recipe(min_length=1, tags={"path"})
    """JSON file with the [N, N] mixing matrix, or a list of matrices to cycle through, for topology.name=matrix. null
    for other topologies.
    """
    local_steps: int = recipe(gt=0, before=1, default=1)
    """Number of updates (H) in a round of local steps. Workers mix at the end of each round, and after the run's last
    update. Values above 1 require topology.scheme=atc.
    """
    outer: OuterConfig | None = recipe(before=None, default=None)
    """Outer optimizer, applied at the end of each round; with topology.name=complete this is DiLoCo. Requires
    topology.scheme=atc. null mixes the parameters as they are.
    """
    rule: CustomClass | None = recipe(before=None, default=None)
    """A function of llama_c4.Workers that replaces the mixing and the optimizer step of every update. Set
    topology.rule._target_. Requires topology.scheme=atc. null uses the built-in update.
    """

    @property
    def is_packed(self) -> Literal[True]:
        """True if the run has workers instead of a single model."""
        return True

    @property
    def is_mixing(self) -> bool:
        """True if workers average their parameters."""
        return self.name != "identity"

    @property
    def has_independent_workers(self) -> bool:
        """True if each worker is a run of its own, so that their mean is not meaningful."""
        return not self.is_mixing

    @property
    def has_outer_optimizer(self) -> bool:
        return self.outer is not None

    @property
    def num_data_shards(self) -> int:
        """The number of workers that split each batch, or 1 if every worker reads whole batches."""
        return self.num_workers if self.streams == "split" else 1

    @property
    def adaptive_start_frac(self) -> float | None:
        """The fraction of the run after which mixing depends on the learning rate, or None if it never does."""
        adaptive = self.adaptive_consensus
        return adaptive.start_frac if adaptive is not None and adaptive.p > 0 else None

    def is_mid_round(self, num_updates: int) -> bool:
        """Check whether a run of this length ends within a round, and so mixes where a longer run does not."""
        return num_updates % self.local_steps != 0


TopologyConfig = Annotated[SyncConfig | PackedConfig, Field(discriminator="name")]
