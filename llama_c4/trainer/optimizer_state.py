"""The state of a single model's optimizer on all ranks, as a checkpoint holds it.

Usually all ranks have the same state. It is saved once, and any number of ranks can load it. A custom class may instead
divide its state among the ranks, as a distributed Muon does with its momentum; see `rank_states`.

A *constant* is a numeric attribute that has not changed since construction, such as `self.rank`. Constants do not make
the ranks' states differ. The entry `constants` has them for each rank and each member of the optimizer.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import format_count
from llama_c4.optim.custom.state import list_number_attributes
from llama_c4.optim.named_state import build_named_optimizer_state, check_header, load_optimizer_state
from llama_c4.optim.optimizer import has_custom_member, list_members
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.storage.checkpoint.format import count_tensor_bytes
from llama_c4.trainer.rank_states import OTHER_RANKS, State, add_other_ranks, map_tensors, select_rank

CONSTANTS = "constants"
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
            state = add_other_ranks(state, self._ranks, compared=self._omit_constants(state, constants))
        constants_by_rank = self._ranks.gather(constants)
        return state | {CONSTANTS: constants_by_rank} if any(constants) else state

    def _omit_constants(self, state: State, constants: list[Attributes]) -> State:
        copy = map_tensors(state, lambda tensor: tensor)
        for member_state, member_constants in zip(_list_member_states(copy), constants, strict=True):
            for name in member_constants:
                del member_state["attributes"][name]
        return copy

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

        state = map_tensors(state, lambda tensor: tensor)  # copies the containers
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
        num_saved = 1 + len(saved[OTHER_RANKS])
        if num_saved != self._ranks.size:
            raise CheckpointError(
                f"the checkpoint's optimizer ({saved['name']}) has a different state on each of {num_saved} ranks, but "
                f"this run has {format_count(self._ranks.size, 'rank')}. Use {num_saved} ranks, as with "
                f"runtime.processes={num_saved}, or take only the weights with training.init_from."
            )
        return select_rank(saved, self._ranks.rank)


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
