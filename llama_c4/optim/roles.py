"""Determine the role of each parameter of any model, from module types, names and `model.param_roles`.

| role | parameters |
|---|---|
| embedding | Token and position tables. A head that is tied to the token table is the same parameter |
| head | The matrix of an untied output layer |
| matrix | All other weight matrices, including stacks of them: [..., outputs, inputs] |
| norm | Scales and shifts of normalization layers |
| scalar | Everything else: biases, gates, convolution kernels |

A *bare* parameter belongs to no module of a known type, so only its name shows whether it is a table.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from typing import cast

from torch import nn

from llama_c4.config.errors import ConfigError
from llama_c4.config.param_groups import TRANSPOSED_MATRIX, to_tuple
from llama_c4.config.schema import Role

MAX_LISTED_NAMES = 16
_TABLE_NAME = re.compile(r"(?<![a-z])(emb(ed(ding)?s?)?|pos(ition(s|al)?)?|wte|wpe|pe)(?![a-z])(?!.*(proj|out))")
"""Matches pos_emb, wpe and embed.W_E, but not embed_proj."""


@dataclass(frozen=True, eq=False)
class ParameterInfo:
    """A trainable parameter.

    Attributes:
        names: Its names in the model. A tied parameter has several, and `named_parameters` reports the first.
        shape: Its shape, without the axis of packed workers.
        is_transposed: True for a matrix that is stored as [..., inputs, outputs], as in transformers' Conv1D.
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

    def matches(self, pattern: str) -> bool:
        """Check whether a glob matches any of its names."""
        return any(fnmatchcase(name, pattern) for name in self.names)


Owners = Mapping[nn.Parameter, Sequence[nn.Module]]
"""Parameter → the modules that hold it directly."""


def describe_parameters(model: nn.Module) -> list[ParameterInfo]:
    """Describe the parameters that require a gradient, in the order of `named_parameters`.

    Raises:
        ConfigError: `model.param_roles` does not fit the parameters.
    """
    config = getattr(model, "config", None)
    owners = _find_owners(model)
    is_legacy = getattr(config, "param_roles_version", None) == 1
    names: dict[nn.Parameter, list[str]] = {}
    for name, p in model.named_parameters(remove_duplicate=False):
        names.setdefault(p, []).append(name)

    first_axis = 0 if getattr(model, "num_workers", None) is None else 1  # skips the worker axis
    infos = []
    for p, aliases in names.items():
        shape = tuple(p.shape[first_axis:])
        owner = owners[p][0]
        role = _classify(model, aliases[0], shape, owners[p], is_legacy=is_legacy)
        # transformers' modules of experts declare their layout.
        is_transposed = _is_conv1d(owner) or (len(shape) > 2 and getattr(owner, "is_transposed", None) is True)
        infos.append(ParameterInfo(p, tuple(aliases), shape, role, is_transposed and role == "matrix"))

    head = _find_head(model, infos, owners, is_legacy=is_legacy)
    trainable = [info for info in infos if info.parameter.requires_grad]
    infos = [replace(info, role="head") if info is head else info for info in trainable]
    return _assign_roles(infos, getattr(config, "param_roles", {}))


def _find_owners(model: nn.Module) -> Owners:
    owners: dict[nn.Parameter, list[nn.Module]] = {}
    for module in model.modules():
        for p in module.parameters(recurse=False):
            owners.setdefault(p, []).append(module)
    return owners


def _classify(
    model: nn.Module, name: str, shape: tuple[int, ...], owners: Sequence[nn.Module], *, is_legacy: bool
) -> Role:
    """Determine a parameter's role. An untied head is classified as a matrix."""
    vocab_size, _ = _get_table_sizes(model)
    owner = owners[0]
    attribute = name.rpartition(".")[2]  # such as "weight"

    # A model with banks declares its matrices.
    if banks := getattr(model, "banks", None):
        if name in banks:
            return "matrix"
        is_table = len(shape) == 2 and vocab_size is not None and max(shape) % vocab_size == 0
        return "embedding" if is_table else "scalar"

    # Vectors, and the parameters of known modules.
    if any(isinstance(module, nn.Embedding | nn.EmbeddingBag) for module in owners):
        return "embedding"
    if len(shape) < 2:
        is_leaf = next(owner.children(), None) is None
        is_norm_module = is_leaf and "norm" in type(owner).__name__.lower()
        return "norm" if is_norm_module or "norm" in attribute else "scalar"
    if _is_linear(owner):
        return "matrix"
    if isinstance(owner, nn.LayerNorm | nn.RMSNorm):
        return "norm"
    return _classify_by_name_and_shape(model, name, shape, owner, is_legacy=is_legacy)


def _classify_by_name_and_shape(
    model: nn.Module, name: str, shape: tuple[int, ...], owner: nn.Module, *, is_legacy: bool
) -> Role:
    """Determine the role of a convolution kernel or a bare parameter, which has at least two dimensions.

    A table is recognized by its name, such as pos_emb, or under the legacy rules by its number of rows.
    """
    may_be_table = not _is_repeated(name) and not isinstance(owner, nn.MultiheadAttention)
    if is_legacy:
        if may_be_table and shape[-2] in _get_table_sizes(model):
            return "embedding"
        return "matrix" if len(shape) == 2 and min(shape) > 1 else "scalar"

    attribute = name.rpartition(".")[2]
    is_named_like_kernel = len(shape) > 2 and re.search("conv|filter|kernel", name.lower())
    if isinstance(owner, nn.modules.conv._ConvNd) or is_named_like_kernel:
        return "scalar"
    if may_be_table and _TABLE_NAME.search(name.lower()):
        return "embedding"
    if "norm" in attribute:  # the vectors of all layers or experts may be stacked too
        return "norm"
    if "bias" in attribute or min(shape[-2:]) == 1:
        return "scalar"
    return "matrix"


def _find_head(
    model: nn.Module, infos: Sequence[ParameterInfo], owners: Owners, *, is_legacy: bool
) -> ParameterInfo | None:
    """Find the matrix that maps to the vocabulary, or None if the output layer uses the token table."""
    if getattr(model, "banks", None):
        return None
    tables = [info for info in infos if info.role == "embedding"]
    for table in tables:
        if any(_is_linear(owner) for owner in owners[table.parameter]):  # a tied head
            return None

    # A model may pad its vocabulary, and then its token table is padded too. A position table may be longer still.
    vocab_size, context_length = _get_table_sizes(model)
    table_lengths = [info.shape[-2] for info in tables]
    if not is_legacy:
        table_lengths = [length for length in table_lengths if length != context_length]
    padded_vocab_size = max(table_lengths, default=None)
    vocab_sizes = {vocab_size, padded_vocab_size}

    matrices = [info for info in infos if info.role == "matrix" and len(info.shape) == 2]
    candidates = [info for info in matrices if vocab_sizes & set(info.shape)]
    if is_legacy and len(candidates) == 1:
        return candidates[0]

    def maps_to_vocabulary(info: ParameterInfo) -> bool:
        num_outputs = info.shape[1] if info.is_transposed else info.shape[0]
        return num_outputs in vocab_sizes

    # Hidden layers happen to be as wide as the vocabulary. Unlike the head, they are in a list of blocks.
    candidates = [info for info in candidates if not _is_repeated(info.name)]
    for candidate in reversed(candidates):
        if maps_to_vocabulary(candidate):
            return candidate
    if is_legacy or not matrices:
        return None

    last = matrices[-1]  # it may end an nn.Sequential, or be a bare [width, vocabulary]
    is_in_block = any(part.isdigit() for part in last.name.split(".")[:-2])
    if _is_linear(owners[last.parameter][0]):
        return last if maps_to_vocabulary(last) and not is_in_block else None
    return last if last in candidates else None


def _assign_roles(infos: list[ParameterInfo], assigned: Mapping[str, str | tuple[str, ...]]) -> list[ParameterInfo]:
    """Replace the inferred roles by `model.param_roles`, which maps roles to globs: {"embedding": "*.table"}."""
    roles: dict[ParameterInfo, str] = {}
    for role, patterns in assigned.items():
        key = f"model.param_roles.{role}"
        for pattern in to_tuple(patterns):
            for info in check_pattern(key, pattern, infos):
                first_role = roles.setdefault(info, role)
                if first_role != role:
                    raise ConfigError(
                        f"{key} and model.param_roles.{first_role} both match {info.name}. Narrow one glob."
                    )
                if len(info.shape) < 2 and role not in ("norm", "scalar"):
                    raise ConfigError(f"{key}={pattern} matches {info.name}, which is not a matrix. Narrow the glob.")

    def assign(info: ParameterInfo, role: str) -> ParameterInfo:
        if role == TRANSPOSED_MATRIX:
            return replace(info, role="matrix", is_transposed=True)
        return replace(info, role=cast("Role", role))

    return [assign(info, roles[info]) if info in roles else info for info in infos]


def list_role_warnings(model: nn.Module) -> Iterator[str]:
    """Warn about bare matrices that have a table's size."""
    config = getattr(model, "config", None)
    infos = describe_parameters(model)
    owners = _find_owners(model)

    assigned_patterns: list[str] = []
    for patterns in getattr(config, "param_roles", {}).values():
        assigned_patterns += to_tuple(patterns)

    doubtful = []
    for info in infos:
        if info.role != "matrix" or info.shape[-2] not in _get_table_sizes(model):
            continue
        if _is_repeated(info.name) or _is_linear(owners[info.parameter][0]):
            continue
        if not any(info.matches(pattern) for pattern in assigned_patterns):
            doubtful.append(info)
    if doubtful:
        yield (
            f"{summarize_names(doubtful)}: has the role matrix, but one row per token or position. Set "
            f"model.param_roles.embedding={doubtful[0].name} if it is a table, and otherwise "
            f"model.param_roles.matrix={doubtful[0].name}"
        )


def check_pattern(key: str, pattern: str, parameters: Sequence[ParameterInfo]) -> list[ParameterInfo]:
    """Return the parameters that the glob of a setting matches. Raises ConfigError if there are none."""
    if matches := [info for info in parameters if info.matches(pattern)]:
        return matches
    raise ConfigError(
        f"{key}={pattern} matches no trainable parameter. A pattern must match a whole name: "
        f"{summarize_names(parameters)}."
    )


def summarize_names(parameters: Iterable[ParameterInfo], limit: int = MAX_LISTED_NAMES) -> str:
    """List parameter names. Names that differ only in an index are merged, as in `layers.*.norm.weight`."""
    by_pattern: dict[str, list[str]] = {}
    for info in parameters:
        pattern = re.sub(r"(?<![^.])\d+(?![^.])", "*", info.name)  # only numbers that are a whole part of the name
        by_pattern.setdefault(pattern, []).append(info.name)
    names = [pattern if len(matches) > 1 else matches[0] for pattern, matches in by_pattern.items()]
    return ", ".join(names[:limit]) + (", …" if len(names) > limit else "")


def _get_table_sizes(model: nn.Module) -> tuple[int | None, int | None]:
    config = getattr(model, "config", None)
    return getattr(config, "vocab_size", None), getattr(config, "context_length", None)


def _is_conv1d(module: nn.Module) -> bool:
    return any(base.__name__ == "Conv1D" for base in type(module).__mro__)


def _is_linear(module: nn.Module) -> bool:
    return isinstance(module, nn.Linear) or _is_conv1d(module)


def _is_repeated(name: str) -> bool:
    """Check whether a parameter is inside an nn.ModuleList or nn.Sequential."""
    return any(part.isdigit() for part in name.split("."))
