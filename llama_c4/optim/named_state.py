"""Optimizer state in checkpoints. The format is independent of the optimizer kernel.

A built-in optimizer's state is keyed by parameter name. Its group options are not saved, because torch's
`load_state_dict` would restore the `fused` and `foreach` flags of the machine that saved them. Hyperparameters come
from the config instead, which the checkpoint identifies, and the learning rate comes from the schedule. The options
that a callback has changed are part of that callback's state; see `trainer.callbacks.run_edits`.

A custom optimizer saves its own state dict; see `custom.state`. Older checkpoints hold it in the format of the built-in
optimizers, with the group options added.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.errors import CheckpointError
from llama_c4.config.instantiate import describe_exception
from llama_c4.log import get_logger, log_once
from llama_c4.optim.custom.state import UnsupportedState, build_codec, build_custom_state, load_custom_state
from llama_c4.optim.optimizer import ADAMW, CONSTANT_LR, LR_FACTOR, RULE_KEYS, CombinedOptimizer, get_rule, list_members

logger = get_logger(__name__)


def build_header(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Return the entries that identify an optimizer in a checkpoint: its name, and its values of `RULE_KEYS`."""
    rule = get_rule(optimizer)
    group = optimizer.param_groups[0]
    return {
        "name": type(optimizer).__name__ if rule is None else rule.stored_name,
        "rule": {key: group[key] for key in RULE_KEYS if key in group and type(group[key]) in (str, int, float)},
    }


def check_header(optimizer: torch.optim.Optimizer, saved: Mapping[str, Any]) -> None:
    """Raise CheckpointError if a state was saved by another kind of optimizer."""
    name, rule = build_header(optimizer).values()
    if (saved["name"], saved["rule"]) != (name, rule):
        raise CheckpointError(
            f"the checkpoint's optimizer is {saved['name']} {saved['rule']}, but this run uses {name} {rule}"
        )


def build_named_optimizer_state(optimizer: torch.optim.Optimizer, model: nn.Module) -> dict[str, Any]:
    """Return the header and the state. Only step counts are copied, to the CPU.

    If a custom optimizer's state cannot be saved, the result holds the reason instead, so that the checkpoint still
    keeps the weights.
    """
    header = build_header(optimizer)
    if isinstance(optimizer, CombinedOptimizer):
        return header | {"members": [build_named_optimizer_state(member, model) for member in optimizer.members]}
    if get_rule(optimizer) is None:
        try:
            return header | build_custom_state(optimizer)
        except Exception as error:  # user code may raise anything
            reason = _describe_error(error)
            problem = f"the state of {type(optimizer).__name__} cannot be saved ({reason})"
            log_once(logger.warning, f"{problem}; checkpoints keep the weights, but cannot resume")
            return header | {"unsaved": reason}

    parameters: dict[str, dict[str, Any]] = {}
    for name, p in model.named_parameters():
        if not optimizer.state.get(p):
            continue
        state = dict(optimizer.state[p])
        if isinstance(state.get("step"), Tensor):
            state["step"] = state["step"].cpu()
        parameters[name] = state
    return header | {"parameters": parameters}


def find_resume_obstacle(optimizer: torch.optim.Optimizer) -> str | None:
    """Describe a change of a built-in optimizer that `load_optimizer_state` would reject, with its fix."""
    for member in list_members(optimizer):
        if (rule := get_rule(member)) is None:
            continue
        for group in member.param_groups:
            for key in RULE_KEYS:
                if group.get(key) != member.defaults.get(key):
                    return f'changed group["{key}"], which identifies the update rule. Leave it as the config sets it.'
            for p in group["params"]:
                state = member.state.get(p, {})
                own_keys = state.keys() - {"step", *rule.for_group(group).state_shapes(p)}
                for key in sorted(own_keys, key=str):
                    is_like_moment = isinstance(state[key], Tensor) and state[key].shape == p.shape
                    if rule is not ADAMW or not is_like_moment:  # torch's AdamW loads further moments
                        return f'added "{key}" to optimizer.state[p]. Keep it in the callback, and in its state_dict.'
    return None


def _describe_error(error: Exception) -> str:
    return str(error) if isinstance(error, UnsupportedState) else describe_exception(error)


def load_optimizer_state(optimizer: torch.optim.Optimizer, model: nn.Module, saved: dict[str, Any]) -> None:
    """Load a state saved by the same kind of optimizer, keeping this optimizer's kernel, device and hyperparameters.

    Raises:
        CheckpointError: The optimizer, rule, parameters or shapes differ, or a custom optimizer's state is missing,
            unsafe or rejected by its class. A built-in optimizer is left unchanged.
    """
    check_header(optimizer, saved)
    if isinstance(optimizer, CombinedOptimizer):
        for member, state in zip(optimizer.members, saved["members"], strict=True):
            load_optimizer_state(member, model, state)
    elif get_rule(optimizer) is not None:
        _load_by_name(optimizer, model, saved)
    else:
        try:
            _load_custom(optimizer, model, saved)
        except CheckpointError:
            raise
        except Exception as error:  # user code may raise anything
            raise CheckpointError(
                f"the checkpoint's state of {saved['name']} cannot be loaded: {_describe_error(error)}. Its weights "
                "can still be evaluated. To train again from the start, use another run.name or delete the run folder."
            ) from error


def _load_custom(optimizer: torch.optim.Optimizer, model: nn.Module, saved: dict[str, Any]) -> None:
    if "unsaved" in saved:
        raise UnsupportedState(f"it was not saved, because of this error: {saved['unsaved']}")
    if "state_dict" in saved:
        load_custom_state(optimizer, saved)
        return
    build_codec(optimizer).decode(saved, None, "optimizer")  # rejects anything that the older format could not hold
    _load_by_name(optimizer, model, saved)
    for group in optimizer.param_groups:
        group[LR_FACTOR] = 1.0  # runs in the older format train all groups with one learning rate
        group.pop(CONSTANT_LR, None)


def _check_parameters(
    optimizer: torch.optim.Optimizer, parameters: dict[str, nn.Parameter], saved: dict[str, Any]
) -> None:
    """Raise CheckpointError if a saved state names an unknown parameter, or has an AdamW moment of the wrong shape."""
    optimized = {p for group in optimizer.param_groups for p in group["params"]}
    for name, state in saved["parameters"].items():
        p = parameters.get(name)
        if p is None:
            raise CheckpointError(f"the checkpoint has optimizer state for {name}, which is not in this model")
        if p not in optimized:
            raise CheckpointError(
                f"the checkpoint has optimizer state for {name}, which this run's optimizer does not train. A group "
                "from add_param_group cannot be restored; take only the weights with training.init_from."
            )
        if get_rule(optimizer) is not ADAMW:
            continue
        for key, value in state.items():  # torch's AdamW does not check shapes
            if key != "step" and value.shape != p.shape:
                raise CheckpointError(
                    f"optimizer state {key} of {name} has shape {tuple(value.shape)}, expected {tuple(p.shape)}"
                )


def _load_by_name(optimizer: torch.optim.Optimizer, model: nn.Module, saved: dict[str, Any]) -> None:
    """Load a state that is keyed by parameter name, by converting it to torch's format, which is keyed by index."""
    parameters = dict(model.named_parameters())
    _check_parameters(optimizer, parameters, saved)

    state_dict = optimizer.state_dict()
    for group, saved_group in zip(state_dict["param_groups"], saved.get("groups", []), strict=False):
        group |= _clone_tensors(saved_group)
    ordered_parameters = [p for group in optimizer.param_groups for p in group["params"]]
    indices = {p: index for index, p in enumerate(ordered_parameters)}
    states = {indices[parameters[name]]: _clone_tensors(state) for name, state in saved["parameters"].items()}
    with torch.optim.preserve_state_dtype_on_load():
        optimizer.load_state_dict(state_dict | {"state": states})


def _clone_tensors(state: dict[str, Any]) -> dict[str, Any]:
    """Clone all tensors. torch keeps references to loaded tensors, and these may be backed by a memory-mapped file."""
    return {key: value.clone() if isinstance(value, Tensor) else value for key, value in state.items()}


@contextmanager
def keep_changed_settings(optimizers: Sequence[torch.optim.Optimizer], changes: Mapping[str, str]) -> Iterator[None]:
    """Keep the present values of a branch's changed settings while the enclosed code loads its parent's state.

    Args:
        changes: Dotted key → description of its change.

    Raises:
        CheckpointError: See `_list_changed_options`.
    """
    options = list(_list_changed_options(optimizers, changes))
    yield
    for optimizer, index, name, value in options:
        if index is None:
            vars(optimizer)[name] = value
        else:
            optimizer.param_groups[index][name] = value


def _list_changed_options(
    optimizers: Sequence[torch.optim.Optimizer], changes: Mapping[str, str]
) -> Iterator[tuple[torch.optim.Optimizer, int | None, str, Any]]:
    """Yield (optimizer, group index or None for an attribute, name, value) for each changed optimizer setting.

    Only a custom optimizer needs this: its `load_state_dict` restores the parent's hyperparameters.

    Raises:
        CheckpointError: An argument of a custom optimizer has changed, but it is unknown where the class keeps it.
    """
    members: list[torch.optim.Optimizer] = []
    for combined in optimizers:
        members += list_members(combined)
    if not members:
        return

    for key in changes:
        if not key.startswith("optim."):
            continue
        # optim.init_args.betas gives the name `betas`, and optim.weight_decay gives `weight_decay`.
        is_argument = ".init_args." in key
        if is_argument:
            argument = key.partition(".init_args.")[2]
            name = argument.partition(".")[0]
        else:
            name = key.rpartition(".")[2]

        is_found = False
        for optimizer in members:
            for index, group in enumerate(optimizer.param_groups):
                yield optimizer, index, LR_FACTOR, group.get(LR_FACTOR, 1.0)
                if name in ("lr", "lr_ratio") and CONSTANT_LR in group:  # a constant schedule starts again
                    yield optimizer, index, CONSTANT_LR, None
                if name in group:
                    is_found = True
                    yield optimizer, index, name, group[name]
            if name in vars(optimizer):
                is_found = True
                yield optimizer, None, name, vars(optimizer)[name]
        if is_argument and not is_found:
            raise CheckpointError(
                f"{changes[key]}: the optimizer has no group option or attribute {name}, so loading its state might "
                "undo the change. Revert it, or use training.init_from to take only the weights."
            )
