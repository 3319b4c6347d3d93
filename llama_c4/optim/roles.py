"""The role of each parameter of any model, derived from module types and shapes.

| role | parameters |
|---|---|
| embedding | Token and position tables. A head that is tied to the token table is the same parameter |
| head | The matrix of an untied output layer |
| matrix | All other weight matrices, and `model.banks` (parameters that stack several matrices) |
| norm | Scales and shifts of normalization layers |
| scalar | Everything else: biases, gates, convolution kernels |
"""

from __future__ import annotations

from dataclasses import dataclass

from torch import nn

from llama_c4.config.schema import Role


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
