"""Find the optimizer settings that `optim.groups` replaces for all the parameters that they apply to."""

from collections.abc import Mapping, Sequence
from typing import Any

from torch import nn

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.formatting import format_value
from llama_c4.config.schema import MatrixConfig, OptimConfig
from llama_c4.optim.build import RULES
from llama_c4.optim.optimizer import UpdateRule
from llama_c4.optim.param_groups import Group, split_groups
from llama_c4.optim.roles import ParameterInfo, describe_parameters


def find_replaced_settings(optim: OptimConfig, model: nn.Module, settings: Mapping[str, Any]) -> dict[str, list[str]]:
    """Map each replaced setting to the keys in `optim.groups` that replace it.

    Args:
        optim: The hyperparameters of one worker.
        model: It may be on the meta device.
        settings: The dotted keys to examine, such as `optim.embedding.beta2`, with their values.
    """
    parameters = describe_parameters(model)
    groups = _build_groups(optim, parameters, model)

    def list_affected_groups(path: str, value: Any) -> list[Group]:
        """List the groups that a setting, such as `embedding.beta2`, applies to."""
        if path.startswith("init_args."):
            return groups
        if "." in path or path in ("weight_decay", "down_lr_ratio"):
            # The rule decides which groups get such a setting, so observe where another value arrives.
            other_value = 0.25 if value == 0.5 else 0.5
            changed_optim = apply_settings(optim, {path: other_value})
            changed_groups = _build_groups(changed_optim, parameters, model)
            pairs = zip(groups, changed_groups, strict=True)
            return [group for group, changed in pairs if repr(group.options) != repr(changed.options)]
        if isinstance(optim, MatrixConfig) and path != "lr":
            return [group for group in groups if group.options["role"] == "matrix"]
        return groups

    replaced = {}
    for key, value in settings.items():
        path = key.removeprefix("optim.")
        if path in ("name", "class_path", "grad_clip") or path.startswith("groups"):
            continue

        if path.startswith("init_args."):
            name = path.split(".")[1]
        else:
            name = path.rpartition(".")[2]
        affected = list_affected_groups(path, value)

        # A setting counts as replaced only if every group that it reaches replaces it.
        replacements = [_find_replacement(group, name, value) for group in affected]
        if replacements and None not in replacements:
            replaced[key] = sorted(set(filter(None, replacements)))
    return replaced


def find_lr_substitute(optim: OptimConfig, model: nn.Module) -> Group | None:
    """Return the trained group with the most matrices if no parameter uses `optim.lr`, and otherwise None."""
    groups = _build_groups(optim, describe_parameters(model), model)
    if not all(_find_replacement(group, "lr", optim.lr) for group in groups):
        return None
    trained_groups = [group for group in groups if group.config.lr]
    return max(trained_groups, key=lambda group: sum(info.role == "matrix" for info in group.members), default=None)


def _build_groups(optim: OptimConfig, parameters: Sequence[ParameterInfo], model: nn.Module) -> list[Group]:
    rule = RULES.get(optim.name, UpdateRule)
    return split_groups(rule.build_groups(optim, parameters, model), optim.groups)


def _find_replacement(group: Group, name: str, value: Any) -> str | None:
    """Return the key of a group's entry that takes the place of the optimizer's setting of this name, if any."""
    entry = group.config
    values = entry.init_args | {
        "lr": entry.lr,
        "lr_ratio": entry.lr_ratio,
        "weight_decay": entry.weight_decay,
        "_target_": entry.class_path,
    }
    betas = values.get("betas")
    named_betas = dict(zip(("beta1", "beta2"), betas, strict=False)) if isinstance(betas, list | tuple) else {}
    entry_value = (named_betas | values).get(name)
    if format_value(entry_value) == format_value(value):  # the entry may interpolate the setting
        return None

    candidates = [name]
    if name == "lr_ratio":
        candidates.append("lr")
    if name in ("beta1", "beta2"):
        candidates.append("betas")
    if name not in ("lr", "weight_decay"):  # a second optimizer takes over only these two
        candidates.append("_target_")
    for candidate in candidates:
        if values.get(candidate) is not None:
            return f"{group.key}.{candidate}"
    return None
