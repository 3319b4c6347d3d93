"""`Workers`: the argument of a custom rule of decentralized training."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from llama_c4.model.arena import ArenaLayout
from llama_c4.trainer.decentralized.graphs import Mean, Round
from llama_c4.trainer.decentralized.mixing import count_bytes_sent, mix_


class Moments(dict[str, Tensor]):
    """An optimizer's state by name. A missing name raises an error that lists the existing ones."""

    def __missing__(self, name: str) -> Tensor:
        available = ", ".join(list(self)[:4]) or "none, because the optimizer is custom or has no state"
        if len(self) > 4:
            available += ", …"
        raise KeyError(f"workers.moments has no {name}; available: {available}")


@dataclass(slots=True, eq=False)
class Workers:
    """The N workers during one update. Row i of each tensor belongs to worker i. Change the tensors in place.

    A row has D columns: the model's flattened tensors, each padded with zeros to a multiple of 64 columns.
    Resuming is tested on a narrow model before training, so a rule must not assume the model's width. The global random
    generators are seeded for each update.

    Attributes:
        params: The parameters, [N, D].
        grads: Each worker's clipped mean gradient, [N, D]. `local_step` may overwrite it.
        moments: A built-in optimizer's state, such as AdamW's `exp_avg` and `exp_avg_sq`, each [N, D]. The Muon
            variants have one entry MOMENT/PARAMETER for each tensor, [N, ...]. Empty for a custom optimizer.
        state: The rule's tensors, numbers and containers. It starts empty, and checkpoints save it.
        metrics: Scalars to log. Each training record has their latest values, as `rule_NAME`.
        step: The number of the update, from 1.
        lrs: Each worker's scheduled learning rate.
        ends_round: True every `topology.local_steps` updates, and in the run's last update.
        local_step: Steps every worker's optimizer with `grads`.
        bytes_sent: Bytes per worker in this update. `mix` adds to it, and a rule must add any other communication.
    """

    params: Tensor
    grads: Tensor
    moments: dict[str, Tensor]
    state: dict[str, Any]
    metrics: dict[str, float | Tensor]
    step: int
    lrs: Sequence[float]
    ends_round: bool
    local_step: Callable[[], None]
    _layout: ArenaLayout
    _round: Round
    _gamma: float
    bytes_sent: float = 0.0
    _has_mixed: bool = False
    # Each result of `split` for the trainer's tensors, with its views' addresses.
    _splits: list[tuple[dict[str, Tensor], dict[str, int]]] = field(default_factory=list)

    def split(self, values: Tensor) -> dict[str, Tensor]:
        """Return views of [N, D] values by parameter name, each [N, *shape]."""
        views = {name: self._layout.view(values, name) for name in self._layout.slices}
        if any(values is tensor for tensor in (self.params, self.grads, *self.moments.values())):
            addresses = {name: view.data_ptr() for name, view in views.items()}
            self._splits.append((views, addresses))
        return views

    def mix(self, values: Tensor, message_bytes: float | None = None) -> Tensor:
        """Return W @ values as a new tensor, and count the bytes sent.

        All calls in one update use the same mixing matrix W. A time-varying graph advances after each such update.
        Suppose that a rule mixes the parameters in every update, and the moments in every second update. On a graph
        that alternates between two peers, the moments then always reach the same peer. Use a static graph for such
        rules.

        Args:
            values: One floating-point row per worker, [N, ...].
            message_bytes: The size of one row, if it is sent compressed. Such rows cannot be summed on the way, so the
                complete graph then counts an all-gather instead of an all-reduce.
        """
        num_workers = len(self.params)
        if values.shape[:1] != (num_workers,) or not values.is_floating_point():
            raise ValueError(
                f"mix expects a floating-point row for each of {num_workers} workers, but got {values.dtype} of shape "
                f"{list(values.shape)}"
            )

        mixed = values.clone(memory_format=torch.contiguous_format)
        rows = mixed.view(num_workers, mixed[0].numel())
        mix_(rows, self._round, self._gamma)
        self._has_mixed = True
        if self._gamma > 0:
            self.bytes_sent += self._count_bytes(values, message_bytes)
        return mixed

    def _count_bytes(self, values: Tensor, message_bytes: float | None) -> float:
        num_workers = len(self.params)
        if message_bytes is not None and isinstance(self._round, Mean):
            return (num_workers - 1) * float(message_bytes)
        if message_bytes is None:
            num_values = values[0].numel()
            if values.shape == self.params.shape:  # the padding is not sent
                num_values = sum(columns.size for columns in self._layout.slices.values())
            message_bytes = num_values * values.element_size()
        messages_per_worker = count_bytes_sent(self._round, num_workers, 1)
        return messages_per_worker * float(message_bytes)
