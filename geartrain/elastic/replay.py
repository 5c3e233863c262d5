"""What the main node sends to one that catches up while the members keep training.

It sends a snapshot, and then batches of the updates that lead to its current state. A batch has the form of a snapshot,
but "updates" stands for the trained weights and the optimizer, and it lacks the other tensors that have not changed.
Each update is one of:

    "step"      an optimizer step with the mean gradient of a round; see `step_log.py`
    "round"     a round of a `ReplayableState`, such as an outer step of `local_sgd`
    "weights"   trained parameters that the loop has written by itself, as by clamping them

A batch also has a checksum of the result. On the same hardware, the receiver must arrive at exactly that.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from geartrain.comm.exchange.results import decode_results, export_values
from geartrain.common.devices import device_name
from geartrain.common.torch_compat.introspection import tree_leaves, tree_map_only
from geartrain.common.torch_compat.step_observer import can_observe_steps, observing_steps
from geartrain.core.elastic import ElasticLoop
from geartrain.core.membership import ReplayableState, SharedState
from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.model.local_shards import is_dtensor, local_tensor
from geartrain.elastic.step_log import StepRecorder, repeat_step

MIN_REPLAY_BYTES = 2**18
"""For a smaller state, a pause takes less time than the round trips that would avoid it."""

_STEPPED_KEYS = ("model", "optimizer")
"""The entries of a shared state that optimizer steps determine, if its rounds average gradients."""


class ReplayError(Exception):
    """Raised if the updates have not led to the state of the main node."""


@dataclass(frozen=True)
class Update:
    """One update, and the bytes of host memory that it holds."""

    content: dict[str, Any]
    nbytes: int


class ReplayedState:
    """The parts of a worker's state that updates change."""

    def __init__(self, loop: ElasticLoop, states: Sequence[SharedState]) -> None:
        self.states = states
        self.optimizers = loop.optimizers
        self.parameters: list[Tensor] = list(loop.model.parameters())

    @property
    def frozen_parameters(self) -> list[Tensor]:
        return [parameter for parameter in self.parameters if not parameter.requires_grad]

    @property
    def averages_gradients(self) -> bool:
        """Whether all members take the same optimizer steps."""
        return not all(isinstance(state, ReplayableState) for state in self.states)

    def is_worth_replaying(self, *, is_sharded: bool) -> bool:
        """Return whether a node should download this state without a pause."""
        state_dicts = [state.shared_state_dict() for state in self.states]
        for state, values in zip(self.states, state_dicts, strict=True):
            if not values.keys() >= set(_updated_keys(state)):
                return False
        is_whole = not is_sharded and not any(map(is_dtensor, self.parameters))
        if self.averages_gradients and not (is_whole and all(map(can_observe_steps, self.optimizers))):
            return False
        return sum(tensor.nbytes for tensor in tensors_in(state_dicts)) >= MIN_REPLAY_BYTES

    def untrained_checksums(self, state: dict[str, Any]) -> dict[str, str]:
        """Return the checksums of the buffers, the frozen weights and the like in the node's `state`, by name."""
        trained = {local_tensor(parameter).data_ptr() for parameter in self.parameters if parameter.requires_grad}
        untrained = state["loop"]["untrained"]
        return {name: tensor_checksum(value) for name, value in untrained.items() if value.data_ptr() not in trained}

    def shorten(self, state: dict[str, Any], updates: Sequence[Update], changed: Collection[str]) -> dict[str, Any]:
        """Return the node's `state` for a receiver that has the one from before `updates`.

        Args:
            changed: The names of the `untrained_checksums` that were different then.
        """
        strategies = []
        for shared, values in zip(self.states, state["strategies"], strict=True):
            strategies.append({key: value for key, value in values.items() if key not in _updated_keys(shared)})
        untrained = {name: state["loop"]["untrained"][name] for name in changed}
        return {
            **state,
            "strategies": strategies,
            "loop": {**state["loop"], "untrained": untrained},
            "updates": [update.content for update in updates],
            "hardware": self._describe_hardware(),
            "checksum": self._checksum(state["strategies"]),
        }

    @torch.no_grad()
    def replay(self, received: dict[str, Any]) -> dict[str, Any]:
        """Apply the updates in a result of `shorten`, and return the whole state that it stands for.

        Other hardware rounds differently, also among the members. Their comparison in every round covers that.

        Raises:
            ReplayError: If the same hardware has arrived at another state.
        """
        for update in received["updates"]:
            if update["kind"] == "step":
                repeat_step(update, self.optimizers[update["optimizer"]], self.parameters)
            elif update["kind"] == "round":
                state = self.states[update["state"]]
                assert isinstance(state, ReplayableState), "both nodes have the same strategies"
                state.apply_update(update["update"], partial(_decode_into, update["results"]))
            else:
                for position, values in update["weights"].items():
                    self.parameters[position].copy_(values)
        own = [state.shared_state_dict() for state in self.states]
        if received["hardware"] == self._describe_hardware() and received["checksum"] != self._checksum(own):
            raise ReplayError
        strategies = [{**values, **rest} for values, rest in zip(own, received["strategies"], strict=True)]
        return {**received, "strategies": strategies}

    def _checksum(self, state_dicts: Sequence[dict[str, Any]]) -> str:
        # The model's other tensors are sent if they change.
        tensors = []
        for state, values in zip(self.states, state_dicts, strict=True):
            tensors += tensors_in([values[key] for key in _updated_keys(state) if key != "model"])
        if self.averages_gradients:
            tensors += [parameter for parameter in self.parameters if parameter.requires_grad]
        checksums = sorted(tensor_checksum(local_tensor(tensor)) for tensor in tensors)
        return hashlib.sha256("".join(checksums).encode()).hexdigest()

    def _describe_hardware(self) -> str:
        """Return what decides how an optimizer's kernels round."""
        kernels = [
            [group.get("fused"), group.get("foreach")] for each in self.optimizers for group in each.param_groups
        ]
        processor = [torch.backends.cpu.get_cpu_capability(), torch.get_num_threads()]
        return str([device_name(self.parameters[0].device), torch.__version__, processor, kernels])


class UpdateLog:
    """Collects the updates of the main node's replica, until it is closed.

    Attributes:
        round_bytes: The size of the last round's encoded result.
    """

    def __init__(self, replica: ReplayedState) -> None:
        self._replica = replica
        self._updates: list[Update] = []
        self._steps = StepRecorder(replica.parameters)
        self._has_missed_step = False
        self._num_unlogged_rounds = 0  # such as those of a synchronous warm-up
        self.round_bytes = 0
        self._hooks = ExitStack()
        self._stepped: list[int] = []
        if replica.averages_gradients:
            self._stepped = [index for index, parameter in enumerate(replica.parameters) if parameter.requires_grad]
            for optimizer in replica.optimizers:
                self._hooks.enter_context(observing_steps(optimizer, self._before_step, self._after_step))
        self._checksums = self._compute_checksums()

    @property
    def is_complete(self) -> bool:
        """Whether the updates explain all that has happened."""
        return self._num_unlogged_rounds == 0 and not self._has_missed_step

    def count_round(self, state: SharedState) -> None:
        """Call when a round of `state` has been committed."""
        if isinstance(state, ReplayableState):
            self._num_unlogged_rounds += 1

    def add_round(
        self, state: SharedState, update: dict[str, Any], mean: Sequence[Tensor], results: list[dict[str, Any]]
    ) -> None:
        """See `Membership.log_update`. `results` is empty if the round has begun before this log."""
        results = results or [export_values(flat) for flat in mean]
        update = tree_map_only(Tensor, lambda tensor: tensor.to("cpu", copy=True), update)
        self._num_unlogged_rounds -= 1
        self.round_bytes = _nbytes(results)
        self._add({"kind": "round", "state": self._replica.states.index(state), "update": update, "results": results})

    def add_mean(self, parameters: Sequence[Tensor], results: list[dict[str, Any]]) -> None:
        """See `Membership.log_mean`."""
        if results and self._replica.averages_gradients:
            self.round_bytes = _nbytes(results)
            self._steps.add_mean(results, parameters)

    def take_updates(self) -> list[Update]:
        """Return the updates since the last call. Call between two steps."""
        self._add_written_weights()
        self._steps.forget_used_means()
        updates = self._updates
        self._updates = []
        return updates

    def close(self) -> None:
        """Stop watching the optimizers."""
        self._hooks.close()

    def _before_step(self, optimizer: Optimizer) -> None:
        self._add_written_weights()
        step = self._steps.describe_step(optimizer)
        if step is None:
            self._has_missed_step = True
        else:
            self._add({"kind": "step", "optimizer": self._replica.optimizers.index(optimizer), **step})

    def _after_step(self, optimizer: Optimizer) -> None:
        self._checksums = self._compute_checksums()

    def _add_written_weights(self) -> None:
        weights = {}
        for position, checksum in self._compute_checksums().items():
            if checksum != self._checksums[position]:
                self._checksums[position] = checksum
                weights[position] = self._replica.parameters[position].detach().to("cpu", copy=True)
        if weights:
            self._add({"kind": "weights", "weights": weights})

    def _compute_checksums(self) -> dict[int, str]:
        return {position: tensor_checksum(self._replica.parameters[position]) for position in self._stepped}

    def _add(self, content: dict[str, Any]) -> None:
        # Several optimizers refer to the same mean.
        counted = {id(tensor) for update in self._updates for tensor in tensors_in(update.content)}
        nbytes = sum(tensor.nbytes for tensor in tensors_in(content) if id(tensor) not in counted)
        self._updates.append(Update(content, nbytes))


def tensors_in(state: Any) -> list[Tensor]:
    """Return the tensors in nested lists and dictionaries."""
    return [leaf for leaf in tree_leaves(state) if isinstance(leaf, Tensor)]


def _nbytes(state: Any) -> int:
    return sum(tensor.nbytes for tensor in tensors_in(state))


def _updated_keys(state: SharedState) -> tuple[str, ...]:
    return state.updated_keys if isinstance(state, ReplayableState) else _STEPPED_KEYS


def _decode_into(results: Sequence[dict[str, Any]], tensors: Sequence[Tensor]) -> None:
    for tensor, values in zip(tensors, decode_results(results, tensors), strict=True):
        tensor.copy_(values)
