"""What the main node sends to one that catches up while the members keep training.

It sends a snapshot, and then after each commit the updates that lead to the new state. Both have the form of the state
that it sends in a pause, except that "updates" stands for the large part of each `ReplayableState`.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from geartrain.common.torch_compat.introspection import tree_leaves
from geartrain.core.membership import ReplayableState, SharedState
from geartrain.core.model.local_shards import local_tensor

MIN_REPLAY_BYTES = 2**18
"""For a smaller state, a pause takes less time than the round trips that would avoid it."""


@dataclass(frozen=True)
class StateCopy:
    """A state that training no longer changes, and the bytes of CPU memory that were allocated for it."""

    state: dict[str, Any]
    nbytes: int


def copy_state(state: dict[str, Any], constants: Collection[Tensor] = ()) -> StateCopy:
    """Copy `state` to the CPU, except for the tensors among `constants`."""
    copies = {id(tensor): tensor for tensor in constants}
    nbytes = 0
    for tensor in _tensors_in(state):
        if id(tensor) not in copies:
            copies[id(tensor)] = local_tensor(tensor).detach().to("cpu", copy=True)
            nbytes += copies[id(tensor)].nbytes
    return StateCopy(copy.deepcopy(state, memo=copies), nbytes)


def is_worth_replaying(states: Sequence[SharedState]) -> bool:
    """Return whether a node should download these states without a pause."""
    if not all(isinstance(state, ReplayableState) and state.updated_keys for state in states):
        return False
    tensors = _tensors_in([state.shared_state_dict() for state in states])
    return sum(tensor.nbytes for tensor in tensors) >= MIN_REPLAY_BYTES


class UpdateLog:
    """The updates of a node's strategies since it last sent them.

    Attributes:
        num_rounds: The number of the strategies' rounds in that time. The node counts them.
    """

    def __init__(self, states: Sequence[SharedState]) -> None:
        self._states = states
        self._updates: list[tuple[int, StateCopy]] = []
        self.num_rounds = 0

    def add(self, state: SharedState, update: dict[str, Any]) -> None:
        """Copy an update of `state`."""
        self._updates.append((self._states.index(state), copy_state(update)))

    @property
    def is_complete(self) -> bool:
        """Whether every round has logged its update. Those of a synchronous warm-up do not."""
        return len(self._updates) == self.num_rounds

    def shorten(self, state: dict[str, Any], frozen: Collection[str]) -> StateCopy:
        """Return a copy of the node's `state` for a receiver that has the state from before these updates.

        Args:
            frozen: The names of the model's tensors that never change.
        """
        strategies = []
        for shared, values in zip(self._states, state["strategies"], strict=True):
            assert isinstance(shared, ReplayableState), "the receiver has the same strategies"
            strategies.append({key: value for key, value in values.items() if key not in shared.updated_keys})
        untrained = {name: tensor for name, tensor in state["loop"]["untrained"].items() if name not in frozen}
        rest = copy_state({**state, "strategies": strategies, "loop": {**state["loop"], "untrained": untrained}})
        updates = [(index, update.state) for index, update in self._updates]
        nbytes = rest.nbytes + sum(update.nbytes for _, update in self._updates)
        return StateCopy({**rest.state, "updates": updates}, nbytes)


def replay_updates(states: Sequence[SharedState], received: dict[str, Any]) -> dict[str, Any]:
    """Apply the updates in a result of `UpdateLog.shorten`, and return the whole state that it stands for."""
    for index, update in received["updates"]:
        state = states[index]
        assert isinstance(state, ReplayableState), "this node has asked for updates"
        state.apply_update(update)
    strategies = []
    for state, rest in zip(states, received["strategies"], strict=True):
        strategies.append({**state.shared_state_dict(), **rest})
    return {**received, "strategies": strategies}


def _tensors_in(state: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(state) if isinstance(leaf, Tensor)]
