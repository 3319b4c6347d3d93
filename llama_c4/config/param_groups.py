"""Query `optim.groups` without importing torch."""

from llama_c4.config.schema import MatrixConfig, OptimConfig, ParamGroupConfig

ROLES_VERSION_KEY = "model.param_roles_version"
TRANSPOSED_MATRIX = "transposed_matrix"
"""Assigns the role `matrix` to a weight that is stored as [..., inputs, outputs]."""


def get_reference_lr(optim: OptimConfig) -> float:
    """Return the peak of the run's learning rate, which the schedule multiplies and the logs show.

    This is `optim.lr`, or its largest entry. If that is 0, it is the largest `lr` of a parameter group.
    """
    peak = max(optim.lr) if isinstance(optim.lr, tuple) else optim.lr
    return peak or max((group.lr or 0.0 for group in optim.groups.values()), default=0.0)


def may_replace_matrix_lr(optim: OptimConfig) -> bool:
    """Check whether a group may give matrices another rate than `optim.lr`. A pattern may select any parameter."""
    for name, group in optim.groups.items():
        roles = list_roles(name, group)
        may_select_matrices = not roles or "matrix" in roles
        if may_select_matrices and group.lr not in (None, optim.lr):
            return True
    return False


def list_optimizer_classes(optim: OptimConfig) -> list[str]:
    """List the import paths of the custom optimizer and of the groups' optimizers."""
    paths = [optim.custom_class, *(group.class_path for group in optim.groups.values())]
    return [path for path in paths if path is not None]


def uses_roles(optim: OptimConfig) -> bool:
    """Check whether the parameters' roles can affect the updates."""
    return isinstance(optim, MatrixConfig) or bool(optim.groups or optim.custom_class)


def list_roles(name: str, group: ParamGroupConfig) -> tuple[str, ...]:
    """List the roles that a group selects. A group with only a pattern has none."""
    return (name,) if group.role is None and group.pattern is None else to_tuple(group.role)


def list_patterns(group: ParamGroupConfig) -> tuple[str, ...]:
    """List the name patterns that a group selects."""
    return to_tuple(group.pattern)


def to_tuple[T](value: T | tuple[T, ...] | None) -> tuple[T, ...]:
    """Convert a setting that takes null, one value or a list."""
    if value is None:
        return ()
    return value if isinstance(value, tuple) else (value,)
