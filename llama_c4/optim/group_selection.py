"""Apply `optim.groups`: select parameters by role or name, and split an optimizer's default groups accordingly."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from typing import Any

from llama_c4.config.errors import ConfigError
from llama_c4.config.param_groups import list_patterns, list_roles
from llama_c4.config.schema import ParamGroupConfig
from llama_c4.optim.roles import ParameterInfo

MAX_LISTED_NAMES = 16


@dataclass(frozen=True)
class Group:
    """Parameters that share all optimizer settings.

    Attributes:
        options: The optimizer's default options for these parameters, such as `weight_decay`.
        name: The entry of `optim.groups` that selected the parameters, if any.
        config: That entry's settings, which override `options`.
    """

    members: tuple[ParameterInfo, ...]
    options: Mapping[str, Any]
    name: str | None = None
    config: ParamGroupConfig = field(default_factory=ParamGroupConfig)

    @property
    def key(self) -> str:
        """The config section that holds the group's settings."""
        return "optim" if self.name is None else f"optim.groups.{self.name}"

    @property
    def weight_decay(self) -> float:
        """The weight decay that applies to the group."""
        return self.options["weight_decay"] if self.config.weight_decay is None else self.config.weight_decay

    def get_peak_lr(self, optim_lr: float) -> float | None:
        """Return the peak learning rate that `optim.groups` sets, or None if it sets none."""
        return self.config.lr if self.config.lr_ratio is None else self.config.lr_ratio * optim_lr


def split_groups(defaults: Sequence[Group], configs: Mapping[str, ParamGroupConfig]) -> list[Group]:
    """Split each default group by the entry of `optim.groups` that selects its parameters. Drop empty groups.

    The result does not depend on the order of the entries.

    Raises:
        ConfigError: An entry selects no parameter, or two entries of equal precedence select the same one.
    """
    selection = _select([info for group in defaults for info in group.members], configs)
    groups = []
    for default in defaults:
        for name in (None, *sorted(configs)):
            if members := tuple(info for info in default.members if selection.get(info) == name):
                config = default.config if name is None else configs[name]
                groups.append(replace(default, members=members, name=name, config=config))
    return groups


def _select(parameters: Sequence[ParameterInfo], configs: Mapping[str, ParamGroupConfig]) -> dict[ParameterInfo, str]:
    selection = {}
    for info in parameters:
        matches = [name for name in sorted(configs) if _matches(info, name, configs[name])]
        by_pattern = [name for name in matches if configs[name].pattern is not None]
        if len(winners := by_pattern or matches) > 1:
            kind = "patterns" if by_pattern else "roles"
            raise ConfigError(
                f"optim.groups.{winners[0]} and optim.groups.{winners[1]} both select {info.name}. Change their {kind} "
                "so that they do not overlap; only a pattern can take parameters from a role."
            )
        if winners:
            selection[info] = winners[0]
    for name, config in sorted(configs.items()):
        for pattern in list_patterns(config):
            if not any(fnmatchcase(alias, pattern) for info in parameters for alias in info.names):
                raise ConfigError(
                    f"optim.groups.{name}.pattern={pattern} matches no trainable parameter. A pattern must match a "
                    f"whole name: {summarize_names(parameters)}."
                )
        if name not in selection.values():
            raise ConfigError(_describe_empty_group(name, config, parameters))
    return selection


def _matches(info: ParameterInfo, name: str, config: ParamGroupConfig) -> bool:
    roles, patterns = list_roles(name, config), list_patterns(config)
    has_name = any(fnmatchcase(alias, pattern) for alias in info.names for pattern in patterns)
    return (not roles or info.role in roles) and (not patterns or has_name)


def _describe_empty_group(name: str, config: ParamGroupConfig, parameters: Sequence[ParameterInfo]) -> str:
    if any(_matches(info, name, config) for info in parameters):
        return f"optim.groups.{name} has no effect, because other groups' patterns take all its parameters. Remove it."
    roles = dict.fromkeys(info.role for info in parameters)
    listed = "; ".join(f"{role}: {summarize_names(i for i in parameters if i.role == role)}" for role in roles)
    is_tied = "head" in list_roles(name, config) and "head" not in roles
    note = " A head that is tied to the embedding has the role embedding." if is_tied else ""
    return f"optim.groups.{name} selects no trainable parameter.{note} Choose from these roles and names. {listed}."


def summarize_names(parameters: Iterable[ParameterInfo], limit: int = MAX_LISTED_NAMES) -> str:
    """List parameter names. Names that differ only in an index are merged, as in `layers.*.norm.weight`."""
    by_pattern: dict[str, list[str]] = {}
    for info in parameters:
        by_pattern.setdefault(re.sub(r"(?<![^.])\d+(?![^.])", "*", info.name), []).append(info.name)
    names = [pattern if len(matches) > 1 else matches[0] for pattern, matches in by_pattern.items()]
    return ", ".join(names[:limit]) + (", …" if len(names) > limit else "")
