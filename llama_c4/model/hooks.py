"""Detect hooks, replaced modules and patched methods.

Fused operations, compiled code and CUDA graphs do not call a model's modules. They may run only while nobody could
notice the difference, so their callers use these checks before every forward pass. If torch lacks a
private name that a check reads, the check gives the answer that selects the model's modules.
"""

from __future__ import annotations

import torch
from torch import nn
from torch.autograd import forward_ad
from torch.nn.modules import module as torch_module

from llama_c4.runtime.torch_internals import SkipIfMissing


def has_hooks(model: nn.Module, *, recurse: bool = True, parameters: bool = False) -> bool:
    """Check for forward and backward hooks on a model, including the global hooks that apply to all modules.

    Args:
        recurse: Also check all submodules.
        parameters: Also check for gradient hooks on parameters, which only the replay of a CUDA graph would skip.
    """
    with SkipIfMissing():
        if (
            torch_module._global_forward_hooks
            or torch_module._global_forward_pre_hooks
            or torch_module._global_backward_hooks
            or torch_module._global_backward_pre_hooks
        ):
            return True
        if parameters and any(p._backward_hooks or p._post_accumulate_grad_hooks for p in model.parameters(recurse)):
            return True
        return any(
            module._forward_hooks or module._forward_pre_hooks or module._backward_hooks or module._backward_pre_hooks
            for module in (model.modules() if recurse else (model,))
        )
    return True


def module_fingerprint(model: nn.Module) -> tuple[object, ...]:
    """Return a value that compares unequal once a submodule is replaced or a `forward` method is patched."""
    return tuple((module, type(module), module.forward) for module in model.modules())


def calls_original_forward(module: nn.Module, owner: type) -> bool:
    """Check that calling a module runs its hooks and the `forward` written in the class `owner`, and nothing else."""
    with SkipIfMissing():
        return type(module).__call__ is nn.Module._wrapped_call_impl and is_original_method(module, "forward", owner)
    return False


def is_original_method(module: nn.Module, name: str, owner: type) -> bool:
    """Check that a method is the one written in the class `owner`: not overridden, and not patched at any time."""
    method = getattr(module, name)
    return getattr(method, "__self__", None) is module and is_original_function(
        method.__func__, owner.__module__, f"{owner.__qualname__}.{name}"
    )


def is_original_function(function: object, module_name: str, qualified_name: str) -> bool:
    """Check where a function was defined. Unlike its `__name__`, this cannot be copied by `functools.wraps`."""
    code, namespace = getattr(function, "__code__", None), getattr(function, "__globals__", {})
    return code is not None and code.co_qualname == qualified_name and namespace.get("__name__") == module_name


def is_transformed() -> bool:
    """Check whether a `torch.func` transform or forward-mode differentiation is active."""
    with SkipIfMissing():
        return torch._C._are_functorch_transforms_active() or forward_ad._current_level >= 0
    return True
