"""The state of a single model's optimizer on all ranks, as a checkpoint holds it.

Usually all ranks have the same state. It is saved once, and any number of ranks can load it. A custom class may instead
divide its state among the ranks, as a distributed Muon does with its momentum. Rank 0's state then has the further
entry `other_ranks`, with one dict per rank:

    state     that rank's state, with an empty tensor in place of each tensor that rank 0 has too
    sources   for each tensor of that state, the index of the equal tensor in rank 0's state, or None

A *constant* is a numeric attribute that has not changed since construction, such as `self.rank`. Constants do not make
the ranks' states differ. The entry `constants` has them for each rank and each member of the optimizer.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import format_count
from llama_c4.optim.custom.state import list_number_attributes
from llama_c4.optim.named_state import build_named_optimizer_state, check_header, load_optimizer_state
from llama_c4.optim.optimizer import has_custom_member, list_members
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.storage.checkpoint.format import count_tensor_bytes, to_plain

OTHER_RANKS = "other_ranks"
CONSTANTS = "constants"
State = dict[str, Any]
Attributes = dict[str, Any]


class OptimizerState:
    """Collects and loads the state of an optimizer that has just been constructed."""

    def __init__(self, optimizer: torch.optim.Optimizer, model: nn.Module, ranks: Ranks) -> None:
        self._optimizer = optimizer
        self._model = model
        self._ranks = ranks
        self._initial_attributes = [list_number_attributes(member) for member in list_members(optimizer)]

    def collect(self) -> State:
        """Return the state. With a custom optimizer, all ranks must call this, and only rank 0's result is complete."""
        state = build_named_optimizer_state(self._optimizer, self._model)
        if not has_custom_member(self._optimizer):
            return state

        constants = []
        for member_state, initial in zip(_list_member_states(state), self._initial_attributes, strict=True):
            constants.append(_select_constants(member_state, initial))
        if self._ranks.size > 1:
            state = self._add_other_ranks(state, constants)
        constants_by_rank = self._ranks.gather(constants)
        return state | {CONSTANTS: constants_by_rank} if any(constants) else state

    def _add_other_ranks(self, state: State, constants: list[Attributes]) -> State:
        """Compare the ranks' states by their digests. If any differ, send rank 0 the tensors that it lacks."""
        ranks = self._ranks
        digests = [_hash_tensor(tensor) for tensor in _list_tensors(state)]
        skeleton = _map_tensors(state, lambda tensor: None)
        for member_state, member_constants in zip(_list_member_states(skeleton), constants, strict=True):
            for name in member_constants:
                del member_state["attributes"][name]
        structure = repr(skeleton)  # as text, in which NaN equals NaN
        summary = (hashlib.sha256(structure.encode()).digest(), digests)
        summaries = ranks.gather(summary)
        if all(other == summary for other in summaries):
            return state

        _, rank_zero_digests = summaries[0]
        indices = {digest: index for index, digest in enumerate(rank_zero_digests)}
        sources = [indices.get(digest) for digest in digests]
        remaining = iter(sources)
        own_state = _map_tensors(state, lambda tensor: tensor if next(remaining) is None else torch.empty(0))
        entries = ranks.gather_state({"state": own_state, "sources": sources})
        return state | {OTHER_RANKS: entries[1:]}

    def load(self, saved: State) -> None:
        """Load this rank's part of rank 0's result of `collect`, without communication.

        Raises:
            CheckpointError: The state is divided among another number of ranks, or see `load_optimizer_state`.
        """
        check_header(self._optimizer, saved)
        state = self._select(saved)
        if CONSTANTS not in saved:
            load_optimizer_state(self._optimizer, self._model, state)
            return

        state = _map_tensors(state, lambda tensor: tensor)  # copies the containers
        constants = self._choose_constants(saved[CONSTANTS])
        for member_state, member_constants in zip(_list_member_states(state), constants, strict=False):
            member_state.get("attributes", {}).update(member_constants)
        load_optimizer_state(self._optimizer, self._model, state)
        for initial, member_constants in zip(self._initial_attributes, constants, strict=False):
            initial.update(member_constants)

    def _choose_constants(self, constants_by_rank: list[list[Attributes]]) -> list[Attributes]:
        """Return this rank's constants.

        With another number of ranks, the integers and booleans come from this rank's constructor, because they may
        describe the ranks. A float keeps rank 0's saved value, because it may describe the initial weights.
        """
        if len(constants_by_rank) == self._ranks.size:
            return constants_by_rank[self._ranks.rank]
        constants = []
        for saved, initial in zip(constants_by_rank[0], self._initial_attributes, strict=False):
            constructed = {name: value for name, value in initial.items() if name in saved and type(value) is not float}
            constants.append(saved | constructed)
        return constants

    def _select(self, saved: State) -> State:
        if OTHER_RANKS not in saved:
            return saved
        state = dict(saved)
        entries = state.pop(OTHER_RANKS)
        num_saved = 1 + len(entries)
        if num_saved != self._ranks.size:
            raise CheckpointError(
                f"the checkpoint's optimizer ({saved['name']}) has a different state on each of {num_saved} ranks, but "
                f"this run has {format_count(self._ranks.size, 'rank')}. Use {num_saved} ranks, as with "
                f"runtime.processes={num_saved}, or take only the weights with training.init_from."
            )
        if self._ranks.is_rank_zero:
            return state

        entry = entries[self._ranks.rank - 1]
        shared_tensors = _list_tensors(state)
        sources = iter(entry["sources"])

        def restore(tensor: Tensor) -> Tensor:
            index = next(sources)
            return tensor if index is None else shared_tensors[index]

        return _map_tensors(entry["state"], restore)


def count_state_bytes(state: State) -> int | None:
    """Sum the bytes of a saved optimizer state's tensors. Return None if a custom state could not be saved."""
    is_complete = all("unsaved" not in member_state for member_state in _list_member_states(state))
    return count_tensor_bytes(state) if is_complete else None


def _list_member_states(state: State) -> list[State]:
    member_states: list[State] = state.get("members", [state])
    return member_states


def _select_constants(state: State, initial: Mapping[str, Any]) -> Attributes:
    attributes = state.get("attributes", {})
    constants = {}
    for name, value in initial.items():
        if type(attributes.get(name)) is type(value) and attributes[name] == value:
            constants[name] = value
    return constants


def _map_tensors(state: State, convert: Callable[[Tensor], Any]) -> State:
    converted: State = to_plain(state, key_path="optimizer", convert=convert)
    return converted


def _list_tensors(state: State) -> list[Tensor]:
    tensors: list[Tensor] = []
    _map_tensors(state, tensors.append)
    return tensors


def _hash_tensor(tensor: Tensor) -> bytes:
    """Compute the SHA-256 of a tensor's dtype, shape and values."""
    digest = hashlib.sha256(f"{tensor.dtype} {tensor.shape}".encode())
    values = tensor.detach().cpu().contiguous()
    # A tensor with one element counts as contiguous with any stride, but only stride 1 can be viewed as bytes.
    flat = values.as_strided((values.numel(),), (1,))
    digest.update(flat.view(torch.uint8).numpy().data)
    return digest.digest()
