"""The `dynamics` section: which measurements run during training, and what each needs."""

from typing import Annotated, Any, Literal, NamedTuple, cast

from llama_c4.config.schema.base import PositiveInt, frozen, observation

Cadence = PositiveInt | Literal["log"] | None
"""When to measure. k: after updates 1, 1 + k, 1 + 2k, …; log: after updates 1, 2, 5, 10, 20, 50, …; null: never."""
DynamicsName = Literal[
    "norms", "noise", "line", "curvature", "blocks", "sharpness", "spectrum", "singular_values",
    "gradients", "updates", "token_losses",
]  # fmt: skip


HessianForm = Literal["exact", "finite_differences"]


class Needs(NamedTuple):
    """What a measurement of the dynamics needs. Checks and estimates read this without importing torch.

    Attributes:
        model_copies: Peak number of extra model-sized vectors, measured with torch's allocator.
        probe_set: It evaluates the model on the probe set, configured for Hessian-vector products.
        micro_batches: It uses the micro-batch gradients of a full-batch update instead, if there are any.
        file: It saves a file with one value per parameter, or per token of the fixed set, instead of scalars.
    """

    model_copies: int
    probe_set: bool = False
    micro_batches: bool = False
    file: Literal["parameters", "fixed_set"] | None = None


@frozen
class DynamicsConfig:
    """Measurements of the training dynamics.

    Each measurement has a cadence: an integer k (after updates 1, 1 + k, 1 + 2k, …), `log` (after updates 1, 2, 5, 10,
    20, 50, …) or null (never).
    """

    norms: Annotated[Cadence, Needs(model_copies=10)] = observation()
    """How often to measure norms, cosine similarities and norm ratios. Full-batch runs also record the curvature and
    stability ratio along the previous update.
    """
    noise: Annotated[Cadence, Needs(model_copies=14, probe_set=True, micro_batches=True)] = observation()
    """How often to measure the gradient noise scale. Full-batch runs use their own micro-batches, and other runs use
    the probe set (see probe_sequences).
    """
    line: Annotated[Cadence, Needs(model_copies=14, probe_set=True)] = observation()
    """How often to measure the loss at seven points along the update direction."""
    curvature: Annotated[Cadence, Needs(model_copies=14, probe_set=True)] = observation()
    """How often to measure the directional curvature along the update and along the gradient."""
    blocks: Annotated[Cadence, Needs(model_copies=14, probe_set=True)] = observation()
    """How often to measure the loss after updating each layer separately, and the cross-layer curvature."""
    sharpness: Annotated[Cadence, Needs(model_copies=55, probe_set=True)] = observation()
    """How often to measure sharpness (the extreme Hessian eigenvalues) and the distance to the optimizer's edge of
    stability.
    """
    spectrum: Annotated[Cadence, Needs(model_copies=30, probe_set=True)] = observation()
    """How often to estimate the trace and the spectral density of the Hessian."""
    singular_values: Annotated[Cadence, Needs(model_copies=6)] = observation()
    """How often to measure the singular values of the weights, the gradient and the update."""
    gradients: Annotated[Cadence, Needs(model_copies=5, file="parameters")] = observation()
    """How often to save the gradient to a file."""
    updates: Annotated[Cadence, Needs(model_copies=5, file="parameters")] = observation()
    """How often to save the weight change of an update to a file."""
    token_losses: Annotated[Cadence, Needs(model_copies=5, file="fixed_set")] = observation()
    """How often to save the per-token losses of the fixed set to a file."""
    on_event: tuple[DynamicsName, ...] = observation()
    """Measurements that also run after an event: a loss spike (see loss_spike), a gradient reversal (the gradient
    points against the previous one), or a stability ratio above 1 in full-batch runs.
    """
    loss_spike: float = observation(gt=0)
    """Threshold for a loss spike, in nats above the moving average of the loss."""
    probe_sequences: int = observation(gt=0)
    """Size of the probe set (the fixed data on which dynamics are measured), in sequences spread evenly over the run's
    training data.
    """
    probe_batch_size: int = observation(gt=0)
    """Sequences per batch of the probe set."""
    hessian: HessianForm = observation(before="exact")
    """Method for Hessian-vector products (HVPs): exact (double backward), or finite differences of gradients if the
    double-backward graph does not fit in memory.
    """
    stored_dtype: Literal["float32", "bfloat16"] = observation()
    """Data type of saved gradients and updates. bfloat16 keeps 8 significant bits."""
    files_without: tuple[str, ...] = observation(before=())
    """Names of the model parameters to exclude from the saved gradients and updates, to save disk space."""


DYNAMICS_NEEDS: dict[str, Needs] = {
    name: needs
    for name, info in cast("Any", DynamicsConfig).__pydantic_fields__.items()
    for needs in info.metadata
    if isinstance(needs, Needs)
}
"""The measurements among the `dynamics` settings."""
