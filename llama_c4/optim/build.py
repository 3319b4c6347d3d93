"""Build a run's optimizer: assign the parameters to groups, and the groups to a built-in rule or to custom classes."""

from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import nn

from llama_c4.config.errors import ConfigError
from llama_c4.config.param_groups import get_reference_lr
from llama_c4.config.parametrization import MuonScaling, is_scaled
from llama_c4.config.schema import CustomOptimConfig, LlamaConfig, OptimConfig
from llama_c4.config.workers import require_scalar
from llama_c4.optim.custom.plan import CustomPlan, plan_group_optimizer, plan_main_optimizer
from llama_c4.optim.elementwise import ELEMENTWISE_RULES
from llama_c4.optim.lr_schedule import rescale_steps
from llama_c4.optim.muon import MATRIX_RULES
from llama_c4.optim.optimizer import LR_FACTOR, CombinedOptimizer, ParamGroup, UpdateRule, set_lr
from llama_c4.optim.param_groups import Group, split_by_factors, split_groups
from llama_c4.optim.roles import describe_parameters

RULES: dict[str, type[UpdateRule]] = {rule.name: rule for rule in (*ELEMENTWISE_RULES, *MATRIX_RULES)}
"""The built-in optimizers, by `optim.name`."""


def build_optimizer(
    optim: OptimConfig, model: nn.Module, *, kernel: str, num_updates: int | None = None
) -> torch.optim.Optimizer:
    """Build the optimizer for all trainable parameters of the model. A custom optimizer is not tested first.

    Args:
        optim: Hyperparameters. The groups start with the peak learning rate, until `set_lr` is called.
        model: Its parameters must be float32 or float64. In bfloat16, updates below half an ulp would be lost.
        kernel: `auto` (the fastest available), `foreach`, `plain`, or `fused` (AdamW only).
        num_updates: Length of the run, for a custom optimizer that requires `total_steps`. If `optim.rescaled_from` is
            set, the momentum schedule is rescaled to this length. None disables rescaling.

    Raises:
        ConfigError: A parameter is not float32 or float64, or a parameter group or custom class is invalid.
    """
    optimizers = [plan.build(kernel) for plan in plan_optimizers(optim, model, num_updates=num_updates)]
    return optimizers[0] if len(optimizers) == 1 else CombinedOptimizer(optimizers)


def plan_optimizers(
    optim: OptimConfig, model: nn.Module, *, num_updates: int | None = None
) -> list[BuiltInPlan | CustomPlan]:
    """Assign each trainable parameter to an optimizer and a group. The main optimizer comes first.

    The model may be on the meta device. See `build_optimizer` for the arguments and errors.
    """
    parameters = describe_parameters(model)
    for info in parameters:
        if info.parameter.dtype not in (torch.float32, torch.float64):
            raise ConfigError(
                f"parameter {info.name} is {info.parameter.dtype}, so small updates would be lost. Keep parameters in "
                "float32 and set runtime.precision=bfloat16 for mixed precision."
            )

    optim = rescale_steps(optim, num_updates)
    rule = RULES.get(optim.name, UpdateRule)  # a custom class gets the default groups
    groups = split_groups(rule.build_groups(optim, parameters, model), optim.groups)

    main_groups = tuple(group for group in groups if group.config.class_path is None)
    plans: list[BuiltInPlan | CustomPlan] = []
    if isinstance(optim, CustomOptimConfig):
        plans += plan_main_optimizer(optim, main_groups, num_updates)
    else:
        plans.append(BuiltInPlan(optim, main_groups))
    if not plans[0].groups:
        raise ConfigError(
            f"{plans[0].subject} has no parameter left to update. Select fewer parameters in the optim.groups that "
            "have a _target_, or make one of their classes the main optimizer."
        )

    # Each entry of optim.groups with a _target_ gets an optimizer of its own.
    for name in sorted(optim.groups):
        if optim.groups[name].class_path is not None:
            entry_groups = [group for group in groups if group.name == name]
            plans.append(plan_group_optimizer(optim, entry_groups, num_updates))

    model_config: Any = getattr(model, "config", None)
    if is_scaled(model_config):  # muP or CompleteP
        return [_apply_parametrization(plan, model_config) for plan in plans]
    return plans


def _apply_parametrization(plan: BuiltInPlan | CustomPlan, model: LlamaConfig) -> BuiltInPlan | CustomPlan:
    groups: list[Group] = []
    for group in plan.groups:
        groups += split_by_factors(group, model, plan.get_muon_scaling(group))
    return replace(plan, groups=tuple(groups))


@dataclass(frozen=True)
class BuiltInPlan:
    """A built-in optimizer with its parameter groups."""

    optim: OptimConfig
    groups: tuple[Group, ...]

    def __post_init__(self) -> None:
        for group in self.groups:
            if group.options.get("role") == "matrix" and group.config.init_args:
                first_option = next(iter(group.config.init_args))
                raise ConfigError(
                    f"{group.key}.{first_option} has no effect on {group.members[0].name}, which "
                    f"{self.subject} does not update with Adam. Remove it, or select only other parameters."
                )

    @property
    def subject(self) -> str:
        """The setting that selects the optimizer, for messages."""
        return f"optim={self.optim.name}"

    def get_muon_scaling(self, group: Group) -> MuonScaling | None:
        """Describe a group's update for muP, if it is orthogonalized."""
        return RULES[self.optim.name].get_muon_scaling(self.optim, group)

    def build(self, kernel: str) -> torch.optim.Optimizer:
        """Construct the optimizer."""
        groups: list[ParamGroup] = []
        for group in self.groups:
            named_parameters = [(info.name, info.parameter) for info in group.members]
            groups.append({"params": named_parameters, **self.resolve_options(group)})
        first_parameter = self.groups[0].members[0].parameter
        return self.build_on(groups, kernel, is_on_cuda=first_parameter.is_cuda)

    def build_on(self, groups: list[ParamGroup], kernel: str, *, is_on_cuda: bool) -> torch.optim.Optimizer:
        """Construct the optimizer for the given tensors, with the options from `resolve_options`."""
        optimizer = RULES[self.optim.name].build(self.optim, groups, kernel, is_on_cuda=is_on_cuda)
        set_lr(optimizer, get_reference_lr(self.optim))
        return optimizer

    def resolve_options(self, group: Group) -> dict[str, Any]:
        """Merge a group's default options with those from `optim.groups`, and apply its factors."""
        settings = vars(self.optim)
        overrides = dict(group.config.init_args)
        if overrides.keys() & {"betas", "beta1", "beta2"}:
            default_betas = group.options.get("betas") or (settings["beta1"], settings["beta2"])
            beta1, beta2 = overrides.get("betas", default_betas)
            beta1 = float(overrides.pop("beta1", beta1))
            beta2 = float(overrides.pop("beta2", beta2))
            overrides["betas"] = (beta1, beta2)

        # The schedule gives one learning rate, so the group stores its own peak as a multiple of the run's.
        optim_lr = require_scalar(self.optim.lr)
        reference_lr = get_reference_lr(self.optim)
        peak_lr = group.get_peak_lr(optim_lr)
        if peak_lr is None:
            peak_lr = optim_lr
        elif group.options.get("role", "matrix") != "matrix":
            overrides["lr_ratio"] = 1.0  # the group's rate replaces optim.embedding.lr_ratio and the like
        factor = peak_lr / reference_lr if reference_lr else 1.0

        options = {**group.options, **overrides}
        eps = options.get("eps", settings.get("eps"))
        if group.factors.eps != 1 and eps is not None:
            options["eps"] = eps * group.factors.eps
        return options | {"weight_decay": group.weight_decay, LR_FACTOR: factor * group.factors.lr}
