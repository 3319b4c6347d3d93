"""Assign the parameters of any model to parameter groups: by default, and by role or name in `optim.groups`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from llama_c4.config.errors import ConfigError
from llama_c4.config.param_groups import list_patterns, list_roles
from llama_c4.config.parametrization import UNSCALED, Factors, MuonScaling, compute_factors
from llama_c4.config.schema import LlamaConfig, ParamGroupConfig
from llama_c4.optim.roles import ParameterInfo, check_pattern, summarize_names


@dataclass(frozen=True)
class Group:
    """Parameters that share all optimizer settings.

    Attributes:
        options: The optimizer's default options for these parameters, such as `weight_decay`.
        name: The entry of `optim.groups` that selected the parameters, if any.
        config: That entry's settings, which override `options`.
        factors: Multipliers of the resulting settings, from `model.parametrization`.
    """

    members: tuple[ParameterInfo, ...]
    options: Mapping[str, Any]
    name: str | None = None
    config: ParamGroupConfig = field(default_factory=ParamGroupConfig)
    factors: Factors = UNSCALED

    @property
    def key(self) -> str:
        """The config section that holds the group's settings."""
        return "optim" if self.name is None else f"optim.groups.{self.name}"

    @property
    def weight_decay(self) -> float:
        """The weight decay that applies to the group."""
        decay: float = self.options["weight_decay"] if self.config.weight_decay is None else self.config.weight_decay
        return decay * self.factors.weight_decay

    def get_peak_lr(self, optim_lr: float) -> float | None:
        """Return the peak learning rate that `optim.groups` sets, or None if it sets none."""
        return self.config.lr if self.config.lr_ratio is None else self.config.lr_ratio * optim_lr


def build_decay_groups(parameters: Sequence[ParameterInfo], *, weight_decay: float) -> list[Group]:
    """Split the parameters into a group with weight decay and one without, preserving their order.

    Parameters with two or more dimensions get weight decay. A tied tensor is a single parameter, so it decays once.
    `ArenaLayout` applies the same rule to each worker in decentralized training.
    """
    decayed = tuple(info for info in parameters if len(info.shape) >= 2)
    others = tuple(info for info in parameters if len(info.shape) < 2)
    return [Group(decayed, {"weight_decay": weight_decay}), Group(others, {"weight_decay": 0.0})]


def split_groups(defaults: Sequence[Group], configs: Mapping[str, ParamGroupConfig]) -> list[Group]:
    """Split each default group by the entry of `optim.groups` that selects its parameters. Drop empty groups.

    The result does not depend on the order of the entries.

    Raises:
        ConfigError: An entry selects no parameter, or two entries of equal precedence select the same one.
    """
    parameters = [info for group in defaults for info in group.members]
    selection = _select(parameters, configs)
    groups = []
    for default in defaults:
        for name in (None, *sorted(configs)):  # None collects the parameters that no entry selects
            members = tuple(info for info in default.members if selection.get(info) == name)
            if members:
                config = default.config if name is None else configs[name]
                groups.append(replace(default, members=members, name=name, config=config))
    return groups


def split_by_factors(group: Group, model: LlamaConfig, muon: MuonScaling | None) -> list[Group]:
    """Split a group by the factors that `model.parametrization` gives its parameters."""
    members: dict[Factors, list[ParameterInfo]] = {}
    for info in group.members:
        factors = compute_factors(model, info.name, info.role, muon)
        members.setdefault(factors, []).append(info)
    return [replace(group, members=tuple(infos), factors=factors) for factors, infos in members.items()]


def _select(parameters: Sequence[ParameterInfo], configs: Mapping[str, ParamGroupConfig]) -> dict[ParameterInfo, str]:
    """Map each selected parameter to the name of its entry in `optim.groups`. A pattern beats a role."""
    selection = {}
    for info in parameters:
        matches = [name for name in sorted(configs) if _matches(info, name, configs[name])]
        by_pattern = [name for name in matches if configs[name].pattern is not None]
        winners = by_pattern or matches
        if len(winners) > 1:
            kind = "patterns" if by_pattern else "roles"
            raise ConfigError(
                f"optim.groups.{winners[0]} and optim.groups.{winners[1]} both select {info.name}. Change their {kind} "
                "so that they do not overlap; only a pattern can take parameters from a role."
            )
        if winners:
            selection[info] = winners[0]

    for name, config in sorted(configs.items()):
        for pattern in list_patterns(config):
            check_pattern(f"optim.groups.{name}.pattern", pattern, parameters)
        if name not in selection.values():
            raise ConfigError(_describe_empty_group(name, config, parameters))
    return selection


def _matches(info: ParameterInfo, name: str, config: ParamGroupConfig) -> bool:
    roles = list_roles(name, config)
    patterns = list_patterns(config)
    if roles and info.role not in roles:
        return False
    return not patterns or any(info.matches(pattern) for pattern in patterns)


def _describe_empty_group(name: str, config: ParamGroupConfig, parameters: Sequence[ParameterInfo]) -> str:
    if any(_matches(info, name, config) for info in parameters):
        return f"optim.groups.{name} has no effect, because other groups' patterns take all its parameters. Remove it."

    roles = dict.fromkeys(info.role for info in parameters)
    summaries = []
    for role in roles:
        names = summarize_names(info for info in parameters if info.role == role)
        summaries.append(f"{role}: {names}")
    listed = "; ".join(summaries)

    is_tied = "head" in list_roles(name, config) and "head" not in roles
    note = " A head that is tied to the embedding has the role embedding." if is_tied else ""
    return f"optim.groups.{name} selects no trainable parameter.{note} Choose from these roles and names. {listed}."
