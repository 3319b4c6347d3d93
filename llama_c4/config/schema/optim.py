"""The `optim` section: the optimizers and their parameter groups."""

from typing import Annotated, Any, ClassVar, Literal

from pydantic import AfterValidator, Field

from llama_c4.config.schema.base import (
    IMPORT_PATH,
    Beta,
    CustomClass,
    NonNegativeFloat,
    PositiveFloat,
    frozen,
    no_entries,
    observation,
    recipe,
    require_finite,
)

# A single value, or a list with one entry per worker of a packed run.
PerWorkerNonNegative = NonNegativeFloat | tuple[NonNegativeFloat, ...]
PerWorkerPositive = PositiveFloat | tuple[PositiveFloat, ...]
PerWorkerBeta = Beta | tuple[Beta, ...]
PerWorkerClip = PositiveFloat | tuple[PositiveFloat | None, ...] | None


Role = Literal["embedding", "head", "matrix", "norm", "scalar"]


@frozen
class ParamGroupConfig:
    """Parameters that get hyperparameters, or an optimizer, of their own."""

    role: Role | tuple[Role, ...] | None = recipe(default=None)
    """Select the parameters that have this role. If role and pattern are null, the group's name is its role."""
    pattern: str | tuple[str, ...] | None = recipe(default=None)
    """Select the parameters whose name matches this glob, such as layers.*.attention.*. A pattern takes precedence over
    another group's role."""
    lr_ratio: NonNegativeFloat | None = recipe(default=None)
    """Learning rate of the group, as a multiple of optim.lr. Set at most one of lr_ratio and lr."""
    lr: NonNegativeFloat | None = recipe(default=None)
    """Peak learning rate of the group."""
    weight_decay: NonNegativeFloat | None = recipe(default=None)
    """Weight decay of all parameters in the group. null keeps the optimizer's rule."""
    class_path: str | None = recipe(pattern=IMPORT_PATH, default=None)
    """A second optimizer class, which updates this group."""
    init_args: Annotated[dict[str, Any], AfterValidator(require_finite)] = recipe(default_factory=dict)
    """Other options of the group, such as betas or rank, or the arguments of its optimizer. Set them directly in the
    group."""


_ADAM_OPTIONS = ("beta1", "beta2", "betas", "eps")


@frozen
class _OptimBase:
    """Base class of the optimizers' settings. Its class attributes are for checks that run without importing torch.

    Attributes:
        num_states: Number of state values per parameter, for size estimates.
        num_matrix_states: That number for the layers' matrices, if it differs.
        group_options: The settings that an entry of `optim.groups` can override, besides the rate and weight decay.
        has_fused_kernel: True if `runtime.optimizer_kernel=fused` is available.
    """

    num_states: ClassVar[int] = 2
    num_matrix_states: ClassVar[int | None] = None
    group_options: ClassVar[tuple[str, ...]] = ()
    has_fused_kernel: ClassVar[bool] = False

    groups: Annotated[dict[str, ParamGroupConfig], recipe(before={})] = no_entries()
    """Parameter groups, by name."""

    @property
    def custom_class(self) -> str | None:
        """The import path of the user's optimizer, or None for a built-in one."""
        return None


@frozen
class AdamWConfig(_OptimBase):
    """AdamW (Adam with decoupled weight decay)."""

    group_options = _ADAM_OPTIONS
    has_fused_kernel = True

    name: Literal["adamw"] = recipe()
    """Optimizer. Select it with optim=CHOICE."""
    lr: PerWorkerNonNegative = recipe()
    """Peak learning rate."""
    beta1: PerWorkerBeta = recipe()
    """Decay rate of Adam's first moment (the moving average of the gradient)."""
    beta2: PerWorkerBeta = recipe()
    """Decay rate of Adam's second moment (the moving average of the squared gradient)."""
    eps: PerWorkerPositive = recipe()
    """Epsilon added to the square root of the second moment."""
    weight_decay: PerWorkerNonNegative = recipe()
    """Decoupled weight decay of tensors with two or more dimensions. Norm scales are not decayed."""
    grad_clip: PerWorkerClip = recipe()
    """Gradient clipping: maximum global gradient norm. null measures the norm without clipping."""


@frozen
class AccumAdamWConfig(_OptimBase):
    """AdamW whose stored moments are updated once per window, from the window's mean gradient."""

    num_states = 3
    group_options = _ADAM_OPTIONS

    name: Literal["accum_adamw"] = recipe()
    """Optimizer. Select it with optim=CHOICE."""
    lr: PerWorkerNonNegative = recipe()
    """Peak learning rate."""
    beta1: PerWorkerBeta = recipe()
    """Decay rate of Adam's first moment (the moving average of the gradient)."""
    beta2: PerWorkerBeta = recipe()
    """Decay rate of Adam's second moment (the moving average of the squared gradient)."""
    eps: PerWorkerPositive = recipe()
    """Epsilon added to the square root of the second moment."""
    weight_decay: PerWorkerNonNegative = recipe()
    """Decoupled weight decay of tensors with two or more dimensions. Norm scales are not decayed."""
    grad_clip: PerWorkerClip = recipe()
    """Gradient clipping: maximum global gradient norm, applied before the gradient is added to the window's mean. null
    measures the norm without clipping."""
    window: int = recipe(gt=0)
    """Number of updates (s) between two changes of the stored moments. 1 is plain AdamW."""


@frozen
class SGDConfig(_OptimBase):
    """Gradient descent without momentum."""

    num_states = 0

    name: Literal["sgd"] = recipe()
    """Optimizer. Select it with optim=CHOICE."""
    lr: PerWorkerNonNegative = recipe()
    """Peak learning rate."""
    weight_decay: PerWorkerNonNegative = recipe()
    """Decoupled weight decay of tensors with two or more dimensions. Norm scales are not decayed."""
    grad_clip: PerWorkerClip = recipe()
    """Gradient clipping: maximum global gradient norm. null measures the norm without clipping."""


@frozen
class MomentumConfig(_OptimBase):
    """SGD with heavy-ball or Nesterov momentum, or sign descent on the momentum (Signum)."""

    num_states = 1
    group_options = ("momentum",)

    name: Literal["heavy_ball", "nesterov", "sign"] = recipe()
    """Optimizer. Select it with optim=CHOICE."""
    lr: PerWorkerNonNegative = recipe()
    """Peak learning rate."""
    momentum: PerWorkerBeta = recipe()
    """Momentum coefficient. 0 gives plain gradient descent or sign descent."""
    weight_decay: PerWorkerNonNegative = recipe()
    """Decoupled weight decay of tensors with two or more dimensions. Norm scales are not decayed."""
    grad_clip: PerWorkerClip = recipe()
    """Gradient clipping: maximum global gradient norm. null measures the norm without clipping."""


@frozen
class AdamGroupConfig:
    """Adam hyperparameters of one parameter group in `optim=speedrun`."""

    lr_ratio: NonNegativeFloat = recipe()
    """Learning rate of this parameter group, as a multiple of Adam's base rate (optim.adam.lr_ratio x optim.lr)."""
    beta1: Beta = recipe()
    """Decay rate of Adam's first moment for this parameter group."""
    beta2: Beta = recipe()
    """Decay rate of Adam's second moment for this parameter group."""
    weight_decay: NonNegativeFloat = recipe()
    """Cautious weight decay: applied only to elements that the update shrinks, scaled by the squared learning rate."""


@frozen
class AdamTableConfig:
    """Adam for all parameters except the layers' matrices, with one group per parameter type of the speedrun model.

    For a Llama, `lm_head` applies to the embedding and `post_lambdas` to the norm scales.
    """

    lr_ratio: NonNegativeFloat = recipe()
    """Adam's base learning rate, as a multiple of optim.lr."""
    eps: PositiveFloat = recipe()
    """Epsilon added to the square root of Adam's second moment, before bias correction."""
    lm_head: AdamGroupConfig
    value_embeds: AdamGroupConfig
    scalars: AdamGroupConfig
    resid_lambdas: AdamGroupConfig
    post_lambdas: AdamGroupConfig
    smear_gate: AdamGroupConfig
    ve_gate_bank: AdamGroupConfig
    mudd: AdamGroupConfig
    mudd_bias: AdamGroupConfig
    mudd_gate: AdamGroupConfig
    mudd_gate_bias: AdamGroupConfig


@frozen
class NormsAdamWConfig:
    """AdamW for the norm scales when a matrix optimizer is used. Norm scales are not decayed."""

    lr_ratio: NonNegativeFloat = recipe()
    """AdamW learning rate of these parameters, as a multiple of optim.lr."""
    beta1: Beta = recipe()
    """Decay rate of AdamW's first moment for these parameters."""
    beta2: Beta = recipe()
    """Decay rate of AdamW's second moment for these parameters."""
    eps: PositiveFloat = recipe()
    """Epsilon added to the square root of AdamW's second moment."""


@frozen
class EmbeddingAdamWConfig(NormsAdamWConfig):
    """AdamW for the embedding and the output head, tied or not, when a matrix optimizer is used."""

    weight_decay: NonNegativeFloat = recipe()
    """Decoupled weight decay of the embedding, scaled by the embedding's learning rate."""


@frozen
class _MatrixConfig(_OptimBase):
    """Settings shared by the matrix optimizers, which update the weight matrices of the layers."""

    group_options = _ADAM_OPTIONS

    lr: PerWorkerNonNegative = recipe()
    """Peak learning rate of the weight matrices."""
    weight_decay: PerWorkerNonNegative = recipe()
    """Decoupled weight decay of the matrices, scaled by lr. NorMuon and ANVIL also scale it by the step size."""
    adjust_lr: Literal["original", "match_rms_adamw"] = recipe()
    """Learning-rate multiplier for a [rows, columns] matrix: sqrt(max(1, rows / columns)) for original, or 0.2
    sqrt(max(rows, columns)) for match_rms_adamw.
    """
    down_lr_ratio: PositiveFloat = recipe()
    """Additional learning-rate multiplier for the MLP down-projections. In a custom model, these are the matrices
    that reduce to the embedding's width.
    """
    orthogonalize_in: Literal["float32", "bfloat16", "fastest"] = recipe()
    """Precision of the orthogonalization. fastest is bfloat16 on devices with bfloat16 instructions, and float32
    otherwise; it is the default with runtime.precision=fastest. With runtime.precision=float64, float32 and fastest
    mean float64.
    """
    grad_clip: PerWorkerClip = recipe()
    """Gradient clipping: maximum global gradient norm. null measures the norm without clipping."""


@frozen
class WithAdamWConfig:
    """AdamW settings for the parameters that a matrix optimizer does not update."""

    embedding: EmbeddingAdamWConfig
    norms: NormsAdamWConfig


@frozen
class MuonConfig(WithAdamWConfig, _MatrixConfig):
    """Muon: orthogonalized momentum for the weight matrices, and AdamW for the other parameters."""

    num_matrix_states = 1

    name: Literal["muon"] = recipe()
    """Optimizer. Select it with optim=CHOICE."""
    momentum: PerWorkerBeta = recipe()
    """Momentum coefficient."""
    ns_steps: int = recipe(gt=0, lt=100)
    """Number of Newton-Schulz iterations in the orthogonalization."""


@frozen
class ScheduledMomentumConfig(_MatrixConfig):
    """A matrix optimizer with a momentum schedule: linear warm-up and cool-down, counted in updates."""

    rescaled_from: int | None = recipe(gt=0, before=None)
    """Run length, in updates, that momentum_warmup_steps, momentum_cooldown_start, momentum_cooldown_steps and
    engage_step refer to. These four are rescaled to the actual length of the run. null uses them unchanged.
    """
    momentum: PerWorkerBeta = recipe()
    """Momentum coefficient between the momentum warm-up and cool-down."""
    momentum_start: Beta = recipe()
    """Momentum coefficient at the first update, and again after the cool-down."""
    momentum_warmup_steps: int = recipe(ge=0)
    """Length of the linear momentum warm-up, in updates."""
    momentum_cooldown_start: int | None = recipe(ge=0)
    """Zero-based update at which the momentum cool-down starts. null disables the cool-down."""
    momentum_cooldown_steps: int | None = recipe(gt=0)
    """Length of the linear momentum cool-down, in updates. null if there is no cool-down."""
    beta2: PerWorkerBeta = recipe()
    """Decay rate of the per-row or per-column second moment."""


@frozen
class NorMuonConfig(WithAdamWConfig, ScheduledMomentumConfig):
    """NorMuon: Muon with per-row or per-column second-moment normalization, and AdamW for the other parameters."""

    num_matrix_states = 1

    name: Literal["normuon"] = recipe()
    """Optimizer. Select it with optim=CHOICE."""
    decay_version: Literal[1, 2] = recipe(before=1)
    """Weight decay formula. 2 is the published formula, quadratic in the learning rate. 1 is a legacy formula, linear
    in the learning rate, for resuming runs that started with it."""


@frozen
class _AnvilConfig(ScheduledMomentumConfig):
    engage_step: int | None = recipe(ge=0)
    """Zero-based update from which ANVIL blends in the slow gradient average. null never blends it in."""
    fast_beta: Beta = recipe()
    """Decay rate of the fast gradient average from engage_step on. Earlier updates use the momentum schedule."""
    slow_beta: Beta = recipe()
    """Decay rate of the slow gradient average."""
    fast_weight: float = recipe(ge=0, le=1)
    """Weight of the fast gradient average in the blend, from engage_step on."""


@frozen
class AnvilConfig(WithAdamWConfig, _AnvilConfig):
    """ANVIL for the weight matrices, and AdamW for the other parameters."""

    name: Literal["anvil"] = recipe()
    """Optimizer. Select it with optim=CHOICE."""
    version: Literal[2, 3] = recipe(before=2)
    """Version of the ANVIL rule. 3 is the published rule. 2 is a legacy rule for resuming runs that started with it: it
    scales weight decay only by lr, and normalizes along the other matrix dimension."""


@frozen
class SpeedrunOptimConfig(_AnvilConfig):
    """ANVIL for the weight matrices, and Adam with per-group hyperparameters for the other parameters."""

    name: Literal["speedrun"] = recipe()
    """Optimizer. Select it with optim=CHOICE."""
    adam: AdamTableConfig


@frozen
class CustomOptimConfig(_OptimBase, CustomClass):
    """Any `torch.optim.Optimizer` subclass, selected by its import path."""

    name: Literal["custom"] = recipe()
    """Optimizer. Select it with optim=CHOICE."""
    lr: NonNegativeFloat = recipe()
    """Peak learning rate."""
    weight_decay: NonNegativeFloat = recipe()
    """Weight decay of tensors with two or more dimensions, as the class implements it. Norm scales are not decayed.
    The default is 0. A class with another default needs a value."""
    grad_clip: PositiveFloat | None = recipe()
    """Gradient clipping: maximum global gradient norm. null measures the norm without clipping."""
    is_decay_unset: bool = observation(before=False, default=False, tags={"not_inherited", "derived"})
    """Whether weight_decay is 0 only by default. It is derived when the config is composed, and cannot be set."""

    @property
    def custom_class(self) -> str:
        """The import path of the user's optimizer."""
        return self.class_path


ElementwiseConfig = AdamWConfig | AccumAdamWConfig | SGDConfig | MomentumConfig
MatrixConfig = MuonConfig | NorMuonConfig | AnvilConfig | SpeedrunOptimConfig
OptimConfig = Annotated[ElementwiseConfig | MatrixConfig | CustomOptimConfig, Field(discriminator="name")]
