"""A record of what a simulated rank does, without its tensors and times. `replay.py` times it on another network."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from geartrain.common.compute_accounting import OpCostSequence
from geartrain.common.op_cost import OpCost
from geartrain.common.torch_compat import CollectiveCall
from geartrain.core.control_plane import CoordinationMessage, LoopEvent

TensorSize = tuple[int, torch.dtype]
"""The number of elements and their type."""

GroupMembership = tuple[str, tuple[int, ...], int]
"""The name of a process group, its global ranks, and the index of this rank among them."""


@dataclass(frozen=True, slots=True)
class CatchUp:
    """The rank lets all earlier events run. That orders those which happen at the same time."""


@dataclass(frozen=True, slots=True)
class EnterCollective:
    """`buffers` has the sizes of the inputs and outputs of each of the call's items."""

    group: GroupMembership
    kind: str
    op: str | None
    root: int
    buffers: tuple[tuple[tuple[TensorSize, ...], tuple[TensorSize, ...]], ...]


@dataclass(frozen=True, slots=True)
class PostTransfer:
    """A send or a receive. `peer` is an index in the group."""

    group: GroupMembership
    is_send: bool
    peer: int | None
    tag: int
    size: TensorSize


@dataclass(frozen=True, slots=True)
class AwaitOperation:
    """`index` counts the rank's collectives and transfers."""

    index: int


@dataclass(frozen=True, slots=True)
class WaitUntil:
    """The rank is blocked until a time that does not depend on the network."""

    time: float
    reason: str


@dataclass(frozen=True, slots=True)
class MarkStep:
    """See `Context.mark_step`."""

    step: int
    phase: Literal["begin", "end"]


@dataclass(frozen=True, slots=True)
class MarkSpan:
    """The rank enters or leaves a span of its trace."""

    name: str
    phase: Literal["begin", "end"]


@dataclass(frozen=True, slots=True)
class ReadLoopTime:
    """See `ControlPlane.loop_time`."""

    event: LoopEvent


@dataclass(frozen=True, slots=True)
class PostProgress:
    """The loop tells the other workers of a step or an evaluation."""

    entry: CoordinationMessage


@dataclass(frozen=True, slots=True)
class JoinMeeting:
    """See `Meeting`. The last worker to arrive posts the entries `evaluation`."""

    name: str
    waits: bool
    evaluation: Sequence[CoordinationMessage] = ()


TapeAction = (
    OpCostSequence
    | CatchUp
    | EnterCollective
    | PostTransfer
    | AwaitOperation
    | WaitUntil
    | MarkStep
    | MarkSpan
    | ReadLoopTime
    | PostProgress
    | JoinMeeting
)


class RankTape:
    """The actions of a rank's main thread, in order."""

    def __init__(self) -> None:
        self._actions: list[TapeAction] = []
        self._pending_ops: list[OpCost] = []
        self._num_operations = 0
        # Steps repeat themselves, so a long run needs little more than a pointer for each action.
        self._sequences: dict[tuple[OpCost, ...], OpCostSequence] = {}
        self._operations: dict[EnterCollective | PostTransfer, EnterCollective | PostTransfer] = {}

    def add_op(self, op_cost: OpCost) -> None:
        self._pending_ops.append(op_cost)

    def add(self, action: TapeAction) -> None:
        self._flush_ops()
        self._actions.append(action)

    def add_catch_up(self) -> None:
        if self._pending_ops or not self._actions or not isinstance(self._actions[-1], CatchUp):
            self.add(CatchUp())

    def add_collective(self, group: GroupMembership, call: CollectiveCall) -> int:
        """Add a collective, and return its index for `AwaitOperation`."""
        buffers = []
        for item in call.items:
            buffers.append((tuple(map(_size, item.inputs)), tuple(map(_size, item.outputs))))
        return self._add_operation(EnterCollective(group, call.kind, call.op, call.root, tuple(buffers)))

    def add_transfer(self, group: GroupMembership, is_send: bool, peer: int | None, tag: int, tensor: Tensor) -> int:
        """Add a send or a receive, and return its index for `AwaitOperation`."""
        return self._add_operation(PostTransfer(group, is_send, peer, tag, _size(tensor)))

    def actions(self) -> list[TapeAction]:
        self._flush_ops()
        return self._actions

    def _add_operation(self, action: EnterCollective | PostTransfer) -> int:
        self.add(self._operations.setdefault(action, action))
        self._num_operations += 1
        return self._num_operations - 1

    def _flush_ops(self) -> None:
        if self._pending_ops:
            ops = tuple(self._pending_ops)
            self._pending_ops.clear()
            self._actions.append(self._sequences.setdefault(ops, OpCostSequence(ops)))


def _size(tensor: Tensor) -> TensorSize:
    return tensor.numel(), tensor.dtype
