"""Run a custom optimizer on small random tensors that stand in for the model's parameters."""

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.optim.custom.plan import CustomPlan
from llama_c4.runtime.seeding import preserve_rng_state

NUM_UPDATES = 12
"""The length of a usual test."""
SMALL_SIZE = 16
"""Dimensions up to this size are kept. Larger ones are reduced to the next multiples of 8, in their order."""
LARGE_SIZE = 1024
"""Limit on dimensions in a second attempt, for classes that need a minimum size, such as a rank or a block size."""
CPU = torch.device("cpu")


@dataclass(frozen=True)
class StandIns:
    """Creates the same random weights for every test of a plan.

    Attributes:
        resize: Maps a dimension of a real parameter to that of its stand-in.
    """

    resize: Callable[[int], int]
    kernel: str = "auto"
    device: torch.device = CPU

    def build(
        self, plan: CustomPlan, group_type: Callable[..., dict[str, Any]] = dict
    ) -> tuple[torch.optim.Optimizer, list[Tensor]]:
        """Build the optimizer on new stand-ins, and return both. The stand-ins are in the order of the plan."""
        generator = torch.Generator().manual_seed(0)
        groups = []
        parameters: list[Tensor] = []
        for group in plan.groups:
            members = []
            for info in group.members:
                shape = [self.resize(size) for size in info.shape]
                weights = torch.randn(shape, generator=generator, dtype=info.parameter.dtype)
                parameter = nn.Parameter(0.1 * weights.to(self.device))
                parameters.append(parameter)
                members.append(replace(info, parameter=parameter))
            groups.append(replace(group, members=tuple(members)))

        # A schedule inside the class need not be defined beyond its `total_steps`.
        num_updates = plan.num_updates and max(plan.num_updates, NUM_UPDATES)
        stand_in_plan = replace(plan, groups=tuple(groups), num_updates=num_updates)
        return stand_in_plan.build(self.kernel, group_type), parameters

    @contextmanager
    def isolate(self) -> Iterator[None]:
        """Hide a test's warnings, and restore the global generators after it. Compiling would take too long."""
        with (
            preserve_rng_state(self.device),
            warnings.catch_warnings(action="ignore"),
            torch.compiler.set_stance("force_eager"),
        ):
            yield


def shrink_dimensions(plan: CustomPlan) -> Callable[[int], int]:
    """Return the `resize` for the smallest stand-ins. For example, 320, 896 and 32000 become 16, 24 and 32."""
    large_sizes: set[int] = set()
    for group in plan.groups:
        for info in group.members:
            large_sizes.update(size for size in info.shape if size > SMALL_SIZE)
    small_sizes = {size: min(size, SMALL_SIZE + 8 * index) for index, size in enumerate(sorted(large_sizes))}
    return lambda size: small_sizes.get(size, size)
