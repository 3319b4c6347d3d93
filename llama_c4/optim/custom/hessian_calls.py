"""Notice whether anything calls an optimizer's `update_hessian`, which Sophia leaves to the training loop."""

from typing import Any

import torch

from llama_c4.optim.optimizer import needs_closure

AWAITS_HESSIAN = "_awaits_update_hessian"
"""An attribute of the optimizer. Checkpoints store it like any other number."""
NO_HESSIAN_ERROR = (
    "its Hessian estimate stays zero, which makes it another algorithm, because nothing calls update_hessian() before "
    "the first validation. Call it in a callback with affects_training=true, or define step(self, closure) in a "
    "subclass, as in sophia.py, which `llama-c4 examples` copies."
)


def watch_update_hessian(optimizer: torch.optim.Optimizer) -> None:
    """Record the method's first call. A class with a closure may wait for any time before its first estimate."""
    update_hessian = getattr(optimizer, "update_hessian", None)
    if update_hessian is None or needs_closure(optimizer):
        return

    def record_call(*args: Any, **kwargs: Any) -> Any:
        vars(optimizer)[AWAITS_HESSIAN] = False
        return update_hessian(*args, **kwargs)

    vars(optimizer).update({"update_hessian": record_call, AWAITS_HESSIAN: True})


def awaits_hessian(optimizer: torch.optim.Optimizer) -> bool:
    """Check whether the optimizer is watched, and its method has not been called."""
    return bool(vars(optimizer).get(AWAITS_HESSIAN))
