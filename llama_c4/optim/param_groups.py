"""Assign the parameters of any model to parameter groups: by default, and by role or name in `optim.groups`.

A parameter's role is derived from module types and shapes:

| role | parameters |
|---|---|
| embedding | Token and position tables. A head that is tied to the token table is the same parameter |
| head | The matrix of an untied output layer |
| matrix | All other weight matrices, and `model.banks` (parameters that stack several matrices) |
| norm | Scales and shifts of normalization layers |
| scalar | Everything else: biases, gates, convolution kernels |
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from typing import Any

from torch import nn

from llama_c4.config.errors import ConfigError
from llama_c4.config.param_groups import list_patterns, list_roles
from llama_c4.config.schema import ParamGroupConfig, Role

MAX_LISTED_NAMES = 16


@dataclass(frozen=True, eq=False)
class ParameterInfo:
    """A trainable parameter.

    Attributes:
        names: Its names in the model. A tied parameter has several, and `named_parameters` reports the first.
        shape: Its shape, without the axis of packed workers.
        is_transposed: True for a matrix that is stored as [inputs, outputs], as in transformers' Conv1D.
    """

    parameter: nn.Parameter
    names: tuple[str, ...]
    shape: tuple[int, ...]
    role: Role
    is_transposed: bool

    @property
    def name(self) -> str:
        """The name that `named_parameters` reports."""
        return self.names[0]


def describe_parameters(model: nn.Module) -> list[ParameterInfo]:
    """Describe the parameters that require a gradient, in the order of `named_parameters`."""
    names: dict[nn.Parameter, list[str]] = {}
    for name, p in model.named_parameters(remove_duplicate=False):
        names.setdefault(p, []).append(name)
    owners: dict[nn.Parameter, list[nn.Module]] = {p: [] for p in names}
    for module in model.modules():
        for p in module.parameters(recurse=False):
            owners[p].append(module)
    first_axis = 0 if getattr(model, "num_workers", None) is None else 1
    shapes = {p: tuple(p.shape[first_axis:]) for p in names}
    roles = {p: _classify(model, names[p][0], shapes[p], owners[p]) for p in names}
    if (head := _find_head(model, roles, names, shapes, owners)) is not None:
        roles[head] = "head"
    return [
        ParameterInfo(p, tuple(names[p]), shapes[p], roles[p], len(shapes[p]) == 2 and _is_conv1d(owners[p][0]))
        for p in names
        if p.requires_grad
    ]


def _classify(model: nn.Module, name: str, shape: tuple[int, ...], owners: list[nn.Module]) -> Role:
    """Determine a parameter's role. An untied head is classified as a matrix."""
    config = getattr(model, "config", None)
    vocab_size, context_length = getattr(config, "vocab_size", None), getattr(config, "context_length", None)
    if banks := getattr(model, "banks", None):
        is_table = len(shape) == 2 and vocab_size is not None and max(shape) % vocab_size == 0
        return "matrix" if name in banks else "embedding" if is_table else "scalar"
    if any(isinstance(owner, nn.Embedding | nn.EmbeddingBag) for owner in owners):
        return "embedding"
    if len(shape) < 2:
        is_leaf = next(owners[0].children(), None) is None
        is_norm = (is_leaf and "norm" in type(owners[0]).__name__.lower()) or "norm" in name.rpartition(".")[2]
        return "norm" if is_norm else "scalar"
    if _is_linear(owners[0]):
        return "matrix"
    if isinstance(owners[0], nn.LayerNorm | nn.RMSNorm):
        return "norm"
    is_attention = isinstance(owners[0], nn.MultiheadAttention)
    if shape[-2] in (vocab_size, context_length) and not _is_repeated(name) and not is_attention:
        return "embedding"  # a table that is a bare nn.Parameter
    return "matrix" if len(shape) == 2 and min(shape) > 1 else "scalar"


def _find_head(
    model: nn.Module,
    roles: dict[nn.Parameter, Role],
    names: dict[nn.Parameter, list[str]],
    shapes: dict[nn.Parameter, tuple[int, ...]],
    owners: dict[nn.Parameter, list[nn.Module]],
) -> nn.Parameter | None:
    """Find the matrix that maps to the vocabulary, or None if the output layer uses the token table."""
    tables = [p for p, role in roles.items() if role == "embedding"]
    if getattr(model, "banks", None) or any(_is_linear(owner) for p in tables for owner in owners[p]):
        return None
    # A model may pad its vocabulary, and then its token table is padded too.
    sizes = {getattr(getattr(model, "config", None), "vocab_size", None)}
    sizes.add(max((shapes[p][-2] for p in tables), default=None))
    candidates = [p for p, role in roles.items() if role == "matrix" and sizes & set(shapes[p])]
    if len(candidates) == 1:
        return candidates[0]
    # Hidden layers happen to be as wide as the vocabulary. Unlike the head, they are in a list of blocks.
    outputs = {p: shapes[p][_is_conv1d(owners[p][0])] for p in candidates if not _is_repeated(names[p][0])}
    return next((p for p in reversed(outputs) if outputs[p] in sizes), None)


def _is_conv1d(module: nn.Module) -> bool:
    return any(base.__name__ == "Conv1D" for base in type(module).__mro__)


def _is_linear(module: nn.Module) -> bool:
    return isinstance(module, nn.Linear) or _is_conv1d(module)


def _is_repeated(name: str) -> bool:
    """Check whether a parameter is inside an nn.ModuleList or nn.Sequential."""
    return any(part.isdigit() for part in name.split("."))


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


def build_decay_groups(parameters: Sequence[ParameterInfo], *, weight_decay: float) -> list[Group]:
    """Split the parameters into a group with weight decay and one without, preserving their order.

    Parameters with two or more dimensions get weight decay. A tied tensor is a single parameter, so it decays once.
    `ArenaLayout` applies the same rule to each worker in decentralized training.
    """
    return [
        Group(tuple(info for info in parameters if len(info.shape) >= 2), {"weight_decay": weight_decay}),
        Group(tuple(info for info in parameters if len(info.shape) < 2), {"weight_decay": 0.0}),
    ]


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
