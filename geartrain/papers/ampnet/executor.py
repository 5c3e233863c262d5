"""Runs one rank's submodules forward and backward as their activations and gradients arrive from other ranks.

Every forward message along an edge of a call graph is answered by exactly one backward message. A call runs forward
when it has all its inputs, and backward when all its consumers have answered.
"""

from __future__ import annotations

import heapq
import itertools
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch.autograd.graph import saved_tensors_hooks

from geartrain.common.compute_accounting import untimed
from geartrain.common.tensor_trees import map_tensors, tensors_in
from geartrain.common.torch_compat.introspection import tensor_version
from geartrain.papers.ampnet.call_graph import (
    SubmoduleCallGraph,
    run_fx_node,
    unsuitable_model_error,
)
from geartrain.papers.ampnet.messages import DataflowMessage, MessageKind
from geartrain.papers.ampnet.placement import SubmodulePlacement, UpdateUnit

_CONTROLLER_RANK = 0  # starts the micro-batches, so every rank tells it when it has finished one

_CallKey = tuple[int, fx.Node]  # micro-batch and call


@dataclass(frozen=True)
class _SavedActivations:
    """The tensors that a submodule call saves for backward, and the submodule's update count at forward time."""

    inputs: dict[fx.Node, list[Tensor]]
    outputs: list[Tensor]
    num_updates: int


@dataclass(frozen=True, order=True)
class _ReadyCall:
    """A forward or backward call that has all its inputs. The smallest runs first."""

    priority: Any
    arrival: int
    kind: int = field(compare=False)
    microbatch: int = field(compare=False)
    call: fx.Node = field(compare=False)


@dataclass(frozen=True)
class MicrobatchLoss:
    """The mean loss of a finished micro-batch, and the number of samples or items that it averages."""

    mean: float
    num_items: float


@dataclass
class _Microbatch:
    """A micro-batch, as far as one rank knows its progress.

    Attributes:
        weight: Its share of its batch.
        ranks: The rank of each call.
        entry_ranks: The ranks with calls that read only the data.
        calls_left: This rank's outstanding backward calls, by unit.
        reports_left: The number of ranks that have yet to tell this one that they have finished it.
    """

    graph: SubmoduleCallGraph
    weight: float
    ranks: dict[fx.Node, int]
    entry_ranks: set[int]
    calls_left: Counter[UpdateUnit | None]
    reports_left: int
    loss: float | None = None


@dataclass(kw_only=True)
class DataflowExecutor:
    """One rank's message-driven forward and backward passes over a stream of micro-batches.

    Micro-batches are numbered in the order in which they are added, which must be the same on all ranks.

    Args:
        send: Sends a message to another rank, which passes it to `receive`.
        on_gradient: Called after a unit accumulated a gradient, with whether it was its last of that micro-batch.
        priority: Maps a message kind, micro-batch and ready call to a sort key. Ties go by arrival.

    Attributes:
        num_added: The number of micro-batches so far.
        staleness: For each gradient, the number of updates of its unit between forward and backward.
        saved, peak_saved: The calls that await backward, and their largest number.
    """

    placement: SubmodulePlacement
    rank: int
    num_ranks: int
    device: torch.device
    max_in_flight: int
    send: Callable[[int, DataflowMessage], None]
    on_gradient: Callable[[UpdateUnit, bool], None]
    priority: Callable[[int, int, fx.Node], Any]

    def __post_init__(self) -> None:
        self.num_added = 0
        self.staleness: list[int] = []
        self.saved: dict[_CallKey, _SavedActivations] = {}
        self.peak_saved = 0
        self._received: dict[_CallKey, dict[fx.Node, Any]] = defaultdict(dict)
        self._ready: list[_ReadyCall] = []  # a heap
        self._arrival_order = itertools.count()
        self._microbatches: dict[int, _Microbatch] = {}
        self._early_messages: dict[int, list[DataflowMessage]] = defaultdict(list)
        self._unstarted: deque[int] = deque()  # empty except on the controller
        self._num_in_flight = 0

    def add_batch(self, graphs: Sequence[SubmoduleCallGraph]) -> dict[int, int]:
        """Queue the micro-batches of a batch, and return for each how many messages other ranks will send here."""
        num_items = sum(graph.num_items for graph in graphs)
        message_counts = {}
        for position, graph in enumerate(graphs):
            index = self.num_added
            self.num_added += 1
            # Replicas take turns within a batch, so that a resumed run need not know the earlier batches.
            ranks = self.placement.rank_by_fx_node(graph, position)
            entry_ranks = {rank for call, rank in ranks.items() if not call.all_input_nodes}
            local_calls = [call for call, rank in ranks.items() if rank == self.rank]
            reporters = set(ranks.values()) if self.rank == _CONTROLLER_RANK else {ranks[graph.loss]}
            self._microbatches[index] = _Microbatch(
                graph=graph,
                weight=graph.num_items / num_items,
                ranks=ranks,
                entry_ranks=entry_ranks,
                calls_left=Counter(self.placement.unit_of(call) for call in local_calls),
                reports_left=len(reporters),
            )

            message_counts[index] = len(reporters - {self.rank})
            if self.rank == _CONTROLLER_RANK:
                self._unstarted.append(index)
            elif self.rank in entry_ranks:
                message_counts[index] += 1  # the controller's signal to start
            for call in local_calls:
                # Each producer sends an activation, and each consumer a gradient.
                neighbors = (*call.all_input_nodes, *call.users)
                message_counts[index] += sum(ranks[neighbor] != self.rank for neighbor in neighbors)
            for message in self._early_messages.pop(index, []):
                self.receive(message)
        self._start_microbatches()
        return message_counts

    @property
    def has_runnable_node(self) -> bool:
        """Whether any forward or backward call on this rank has received all its inputs and can run."""
        return bool(self._ready)

    def has_finished(self, microbatch: int) -> bool:
        """Return whether this rank has run all its calls of a micro-batch, and expects no more messages about it."""
        state = self._microbatches[microbatch]
        return not state.calls_left.total() and not state.reports_left

    def pop_loss(self, microbatch: int) -> MicrobatchLoss:
        """Forget a finished micro-batch, and return its loss."""
        state = self._microbatches.pop(microbatch)
        assert state.loss is not None, "the rank of the loss has reported"
        return MicrobatchLoss(state.loss, state.graph.num_items)

    def receive(self, message: DataflowMessage) -> None:
        """Store received activations or gradients, and queue the submodule calls whose inputs are now complete."""
        if message.microbatch >= self.num_added:  # the sender is already in the next step
            self._early_messages[message.microbatch].append(message)
            return
        state = self._microbatches[message.microbatch]
        if message.kind == MessageKind.START:
            for call, rank in state.ranks.items():
                if rank == self.rank and not call.all_input_nodes:
                    self._enqueue_ready_node(MessageKind.FORWARD, message.microbatch, call)
            return
        if message.kind == MessageKind.FINISHED:
            state.reports_left -= 1
            if message.payload is not None:
                state.loss = message.payload
            if not state.reports_left and self.rank == _CONTROLLER_RANK:
                self._num_in_flight -= 1
                self._start_microbatches()
            return
        calls = state.graph.calls
        call = calls[message.target]
        received = self._received[message.microbatch, call]
        received[calls[message.source]] = message.payload
        senders = call.all_input_nodes if message.kind == MessageKind.FORWARD else call.users
        if len(received) == len(senders):
            self._enqueue_ready_node(message.kind, message.microbatch, call)

    def run_next_ready_node(self) -> None:
        """Run the highest-priority forward or backward call whose inputs have all arrived."""
        ready = heapq.heappop(self._ready)
        received = self._received.pop((ready.microbatch, ready.call), {})
        if ready.kind == MessageKind.FORWARD:
            self._forward(ready.microbatch, ready.call, received)
        else:
            self._backward(ready.microbatch, ready.call, received)

    def _start_microbatches(self) -> None:
        while self._unstarted and self._num_in_flight < self.max_in_flight:
            microbatch = self._unstarted.popleft()
            self._num_in_flight += 1
            for rank in sorted(self._microbatches[microbatch].entry_ranks):
                self._route_message(rank, DataflowMessage(MessageKind.START, microbatch))

    def _enqueue_ready_node(self, kind: int, microbatch: int, call: fx.Node) -> None:
        priority = self.priority(kind, microbatch, call)
        heapq.heappush(self._ready, _ReadyCall(priority, next(self._arrival_order), kind, microbatch, call))

    def _route_message(self, rank: int, message: DataflowMessage) -> None:
        if rank == self.rank:
            self.receive(message)
        else:
            self.send(rank, message)

    def _send_to_adjacent_node(
        self, kind: int, microbatch: int, source: fx.Node, target: fx.Node, payload: Any
    ) -> None:
        message = DataflowMessage(kind, microbatch, source.meta["index"], target.meta["index"], payload)
        self._route_message(self._microbatches[microbatch].ranks[target], message)

    def _forward(self, microbatch: int, call: fx.Node, received: dict[fx.Node, Any]) -> None:
        # Each call gets an autograd graph of its own, even if its producer ran on this rank.
        leaves = map_tensors(received, lambda tensor: tensor.detach().requires_grad_(tensor.requires_grad))
        with untimed():  # autograd forbids in-place operators, like ReLU(inplace=True), on leaves
            inputs = map_tensors(leaves, Tensor.clone)
        # The hooks turn off autograd's version check, so backward uses the weights as they are by then.
        with (
            saved_tensors_hooks(Tensor.detach, lambda x: x),
            self.placement.task.autocast_context(self.device),
            torch.set_grad_enabled(call.meta["grad_enabled"]),
        ):
            output = run_fx_node(self.placement.model, call, inputs)
        _reject_shared_input_mutation(call, inputs, self._microbatches[microbatch].graph.loss)
        unit = self.placement.unit_of(call)
        num_updates = unit.num_updates if unit else 0
        self.saved[microbatch, call] = _SavedActivations(
            inputs={producer: list(tensors_in(value)) for producer, value in leaves.items()},
            outputs=list(tensors_in(output)),
            num_updates=num_updates,
        )
        self.peak_saved = max(self.peak_saved, len(self.saved))
        for consumer in call.users:
            self._send_to_adjacent_node(MessageKind.FORWARD, microbatch, call, consumer, output)
        if not call.users:  # the loss, or an unused result: no gradient will arrive
            self._enqueue_ready_node(MessageKind.BACKWARD, microbatch, call)

    def _backward(self, microbatch: int, call: fx.Node, received: dict[fx.Node, Any]) -> None:
        saved = self.saved.pop((microbatch, call))
        state = self._microbatches[microbatch]
        replies = [received[consumer] for consumer in call.users]
        if call is state.graph.loss:
            with untimed():
                state.loss = saved.outputs[0].item()
            # The loss of a batch is the mean over the items of all its micro-batches.
            replies.append([torch.full_like(saved.outputs[0], state.weight)])
        unit = self.placement.unit_of(call)
        parameters = list(unit.modules.parameters()) if unit else []
        gradients = _backpropagate(saved.outputs, replies, [*tensors_in(saved.inputs), *parameters])
        for producer, inputs in saved.inputs.items():
            # A producer waits for an answer from every consumer, so a missing gradient is sent as None.
            input_gradients = [gradients.get(tensor) for tensor in inputs]
            self._send_to_adjacent_node(MessageKind.BACKWARD, microbatch, call, producer, input_gradients)

        calls_left = state.calls_left
        calls_left[unit] -= 1
        if unit:
            _accumulate_gradients(unit, {p: gradients[p] for p in parameters if p in gradients})
            self.staleness.append(unit.num_updates - saved.num_updates)
            self.on_gradient(unit, calls_left[unit] == 0)
        if not calls_left.total():
            self._report_finished(microbatch, state)

    def _report_finished(self, microbatch: int, state: _Microbatch) -> None:
        # Every rank gets the loss, so that all report the same and stop together if it is not finite.
        has_loss = state.ranks[state.graph.loss] == self.rank
        message = DataflowMessage(MessageKind.FINISHED, microbatch, payload=state.loss if has_loss else None)
        for rank in range(self.num_ranks):
            if has_loss or rank == _CONTROLLER_RANK:
                self._route_message(rank, message)


def _backpropagate(
    outputs: Sequence[Tensor], replies: Sequence[Sequence[Tensor | None]], inputs: Sequence[Tensor]
) -> dict[Tensor, Tensor]:
    """Backpropagate the output gradients received from all consumers, and return the summed gradients of `inputs`."""
    roots = []
    root_gradients = []
    for reply in replies:
        for output, gradient in zip(outputs, reply, strict=True):
            if gradient is not None and output.requires_grad:
                roots.append(output)
                root_gradients.append(gradient)
    inputs = [tensor for tensor in inputs if tensor.requires_grad]
    if not roots or not inputs:
        return {}
    gradients = torch.autograd.grad(roots, inputs, root_gradients, allow_unused=True)
    return {tensor: gradient for tensor, gradient in zip(inputs, gradients, strict=True) if gradient is not None}


def _accumulate_gradients(unit: UpdateUnit, gradients: dict[nn.Parameter, Tensor]) -> None:
    unit.num_gradients += 1
    num_replicas = len(unit.ranks)
    for parameter, gradient in gradients.items():
        # Averaging the replicas divides their updates by their number. The product is also a copy that is safe to clip.
        if parameter in unit.gradients:
            unit.gradients[parameter].add_(gradient, alpha=num_replicas)
        else:
            unit.gradients[parameter] = gradient * num_replicas


def _reject_shared_input_mutation(call: fx.Node, inputs: dict[fx.Node, Any], loss: fx.Node) -> None:
    """Raise `StrategyError` if an operation modified in place an input that a later operation also reads."""
    for producer, value in inputs.items():
        is_read_later = any(consumer.meta["index"] > call.meta["index"] for consumer in producer.users)
        # If nothing reads the result, as of `x[:, :4].mul_(2)`, the call was made to change a tensor through a view.
        is_side_effect = not call.users and call is not loss
        if (is_read_later or is_side_effect) and any(tensor_version(tensor) for tensor in tensors_in(value)):
            raise unsuitable_model_error(f"{call.name} changes the output of {producer.name} in place for later calls")
