"""Describe which options of an optimizer's parameter groups take effect when user code changes them."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from dataclasses import fields
from typing import get_args

import torch

from llama_c4.config.schema import ElementwiseConfig, MatrixConfig
from llama_c4.optim.optimizer import SCHEDULED_MOMENTUM, ParamGroup, get_rule, list_members

_CONFIG_SECTIONS = ("name", "groups", "embedding", "norms", "adam")
_GROUP_NAMES = ("lr_ratio", "betas", "nesterov", "dampening", "amsgrad", "maximize", "adjust_lr_fn", "ns_coefficients")
"""Names of hyperparameters that only groups have, here or in torch's SGD, AdamW and Muon."""


def list_hyperparameter_names(optimizer: torch.optim.Optimizer) -> set[str]:
    """List the settings of all built-in optimizers, torch's names for them, and the arguments of custom classes.

    Any other key that user code writes into a group is its own.
    """
    names = set(_GROUP_NAMES)
    for config_class in get_args(ElementwiseConfig | MatrixConfig):
        names.update(field.name for field in fields(config_class))
    for member in list_members(optimizer):
        if get_rule(member) is None:  # a class may read an argument only in its constructor
            names.update(inspect.signature(type(member)).parameters)
    return names - {"params", *_CONFIG_SECTIONS}


def iter_groups(optimizer: torch.optim.Optimizer) -> Iterator[tuple[ParamGroup, Mapping[str, str]]]:
    """Yield each group that has parameters, with the `unread_options` of its rule."""
    for member in list_members(optimizer):
        rule = get_rule(member)
        for group in member.param_groups:
            if group["params"]:
                yield group, {} if rule is None else rule.unread_options


def list_scheduled_options(group: ParamGroup) -> tuple[str, ...]:
    """List the options that a schedule overwrites before each step."""
    return ("lr", "momentum") if SCHEDULED_MOMENTUM in group else ("lr",)


def select_options(group: ParamGroup) -> ParamGroup:
    """Copy a group without its parameters."""
    return {key: value for key, value in group.items() if key not in ("params", "param_names")}
