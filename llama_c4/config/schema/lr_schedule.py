"""The `lr_schedule` section: the learning-rate schedules."""

from typing import Annotated, Literal

from pydantic import Field

from llama_c4.config.schema.base import CustomClass, frozen, recipe


@frozen
class _ScheduleBase:
    name: str = recipe()
    """Learning-rate schedule. Select it with lr_schedule=CHOICE."""
    warmup_steps: int | None = recipe(ge=0)
    """Length of the linear learning-rate warm-up, in full updates of training.batch_tokens. Set exactly one of
    warmup_steps and warmup_fraction."""
    warmup_fraction: float | None = recipe(ge=0, le=1)
    """Length of the linear learning-rate warm-up, as a fraction of the run's total tokens."""


@frozen
class CosineConfig(_ScheduleBase):
    """Linear warm-up, then cosine decay."""

    name: Literal["cosine"] = recipe()
    min_lr_ratio: float = recipe(ge=0, le=1)
    """Final learning rate, as a fraction of the peak."""
    zero_based: bool = recipe(before=False, default=False)
    """Evaluate the schedule at the start of each update instead of its end, as torch's LambdaLR does. A warm-up then
    starts with a learning rate of 0."""


@frozen
class WsdConfig(_ScheduleBase):
    """Warmup-stable-decay (WSD) schedule."""

    name: Literal["wsd"] = recipe()
    decay_fraction: float = recipe(ge=0, le=1)
    """Final fraction of the token budget, over which the learning rate decays to zero as 1 - sqrt(progress)."""


@frozen
class LinearConfig(_ScheduleBase):
    """Linear warm-up, a constant phase, then linear decay."""

    name: Literal["linear"] = recipe()
    decay_fraction: float = recipe(ge=0, le=1)
    """Final fraction of the token budget, over which the learning rate decays linearly."""
    peak_ratio: float = recipe(gt=0, before=1.0)
    """Learning rate between warm-up and decay, as a multiple of optim.lr."""
    min_lr_ratio: float = recipe(ge=0, le=1)
    """Final learning rate, as a fraction of the peak."""
    counts: Literal["targets", "updates"] = recipe(before="targets")
    """Measure of progress for the decay: the tokens consumed after an update, or the updates completed before it."""


@frozen
class ConstantConfig(_ScheduleBase):
    """Linear warm-up, then a constant learning rate."""

    name: Literal["constant"] = recipe()


@frozen
class CustomScheduleConfig(CustomClass):
    """A torch scheduler, or a function from the step to a multiplier of the peak. It includes its own warm-up."""

    name: Literal["custom"] = recipe()
    """Learning-rate schedule. Select it with lr_schedule=CHOICE."""


BuiltInScheduleConfig = CosineConfig | WsdConfig | LinearConfig | ConstantConfig
LrScheduleConfig = Annotated[BuiltInScheduleConfig | CustomScheduleConfig, Field(discriminator="name")]
