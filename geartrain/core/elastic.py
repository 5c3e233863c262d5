"""What a training loop sees of an elastic job, whose nodes may fail, leave and join.

Each node is a launch of its own, so its `Context` covers only its own workers. Nodes meet only in rounds; see
`membership.py`. One of them is the main node, which decides everything and always has the current model. A loop runs
like this:

    node.begin(loop)
    while loop.step < steps and (assignment := node.begin_step()) is not None:
        ...fetch the assigned samples, and take the step...
        node.end_step()
    if node.has_left:
        ...save and stop...
    node.finish(finish_strategy)
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.core.membership import Members, Membership, SharedState
from geartrain.core.model.local_shards import local_tensor

if TYPE_CHECKING:
    from geartrain.common.job_record import Advice, JobRecord, JobSpec, Member, Report


@dataclass(frozen=True, kw_only=True)
class Assignment:
    """A node's part of one step.

    Attributes:
        step: The index of the step in the job, from 0.
        start, stop: The node's range of the global batch. Both are 0 if the job has no global batch size.
        fraction: The node's part of the global batch, or without one, of the job's workers. It may be 0.
    """

    step: int
    start: int
    stop: int
    fraction: float


class RepeatStep(Exception):
    """Raised by `Membership.start_round` if the job `repeats_steps` and the step's assignment is no longer valid.

    The loop discards the step, and calls `begin_step` again without `end_step`.
    """


class ElasticLoop:
    """One worker's training loop, as its node sees it.

    Attributes:
        model, optimizers: What the loop trains. Several models go into one `nn.ModuleList`.
        spec: What must be equal on all nodes. The node adds the shapes of the model.
        step: The number of steps that the job has completed. The node advances it.
        order_checksum: Identifies the initial data order. A node with another one must download the job's state.
        has_final_model: Set on the main node if its buffers must not be averaged with the others' at the end.
        has_omitted_update: See `ReplicaSummary`.
    """

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], spec: JobSpec) -> None:
        self.model = model
        self.optimizers = list(optimizers)
        self.spec = spec
        self.step = 0
        self.order_checksum = 0
        self.has_final_model = False
        self.has_omitted_update = False

    def introduce(self, node: Member) -> Member:
        """Return this node's entry in the record, with the limits on its share. Also called when it joins again."""
        return node

    def round_weight(self, assignment: Assignment) -> float:
        """Return `Members.node_share` for the round that starts now. A repeated round keeps its value."""
        return assignment.fraction

    def report(self) -> Report:
        """Return this worker's part of the acknowledgement of a strategy's round. It is called for every attempt."""
        from geartrain.common.job_record import Report  # a fixed cluster never needs this module

        return Report()

    def on_commit(self, record: JobRecord) -> None:
        """Called when a strategy's round has been committed with this node's `report`, before it is applied."""
        return

    def take_report(self) -> Report:
        """Return `report` for a round that may end in the next step, and count anew for the round after it."""
        return self.report()

    def on_taken_commit(self, record: JobRecord) -> None:
        """Called instead of `on_commit` if the report came from `take_report`. The strategy skips updates itself."""
        return

    def on_standby(self, record: JobRecord) -> None:
        """Called often on the first worker while the node stands by, with the job's latest record."""
        return

    def speed_after_standby(self, steps: int) -> float | None:
        """Return the `Member.speed` with which the node joins again, after it was too slow for `steps` steps."""
        return None

    def load_local_position(self, position: int) -> None:
        """Called when this node joins, if the job has a `Report.local_position` for its `Member.data_id`."""
        return

    def skip_update(self) -> None:
        """Called when a round has nothing to apply; see `Members.is_void`. It never is if the job `repeats_steps`."""
        return

    def tensors(self) -> dict[str, Tensor]:
        """Return this worker's part of the final model: its parameters and its persistent buffers."""
        state = self.model.state_dict()
        return {name: local_tensor(value) for name, value in state.items() if isinstance(value, Tensor)}

    def state_dict(self) -> dict[str, Any]:
        """Return what a node that joins needs besides the strategy's shared state, which has the trained weights."""
        trained = {name for name, p in self.model.named_parameters(remove_duplicate=False) if p.requires_grad}
        return {
            "step": self.step,
            "untrained": {name: tensor for name, tensor in self.tensors().items() if name not in trained},
            "options": [optimizer_options(optimizer) for optimizer in self.optimizers],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.step = state["step"]
        self.load_tensors(state["untrained"])
        for optimizer, options in zip(self.optimizers, state["options"], strict=True):
            load_optimizer_options(optimizer, options)

    @torch.no_grad()
    def load_tensors(self, values: Mapping[str, Tensor]) -> None:
        """Overwrite some of the `tensors`."""
        tensors = self.tensors()
        for name, value in values.items():
            tensors[name].copy_(value)


def optimizer_options(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return the numeric options of each parameter group, which are those that a schedule can change."""

    def is_numeric(value: object) -> bool:
        values: Iterable[object] = value if isinstance(value, tuple) else [value]
        return all(isinstance(item, int | float | Tensor) and not isinstance(item, bool) for item in values)

    groups = []
    for group in optimizer.param_groups:
        groups.append({name: _as_numbers(value) for name, value in group.items() if is_numeric(value)})
    return groups


def _as_numbers(value: Any) -> Any:
    if isinstance(value, tuple):
        return tuple(_as_numbers(item) for item in value)
    return value.item() if isinstance(value, Tensor) and value.numel() == 1 else value


def adapt_option(own: Any, received: Any) -> Any:
    """Return another node's optimizer option in the form of this node's `own`: a number, a tensor, or a tuple of them.

    A tensor is changed in place, because a compiled step or a CUDA graph may have captured it.
    """
    if isinstance(own, tuple):
        return tuple(adapt_option(*pair) for pair in zip(own, received, strict=True))
    if isinstance(own, Tensor):
        return own.copy_(torch.as_tensor(received, dtype=own.dtype))
    return _as_numbers(received) if isinstance(own, int | float) else received


def load_optimizer_options(optimizer: Optimizer, groups: Sequence[Mapping[str, Any]]) -> None:
    """Restore the result of `optimizer_options`."""
    for group, options in zip(optimizer.param_groups, groups, strict=True):
        for name, value in options.items():
            group[name] = adapt_option(group.get(name), value)


class JobAdapter(Protocol):
    """Changes the exchange and the standby nodes of a job while it runs, as `auto` does."""

    def review(self, record: JobRecord) -> Advice:
        """Called on the main node's first worker, in any thread, before it publishes its first record or a commit."""

    def follow(self, record: JobRecord, step: int) -> None:
        """Called on all workers of all members before each step, to apply `record.exchange_change` when it is due."""


class ElasticNode(ABC):
    """This node's place in the job. All its workers call the methods at the same points, unless stated otherwise.

    The main node never drops out. Another node that drops out in the middle of a step completes it with rounds among
    its own workers, unless the job `repeats_steps`. That result is never committed: the next `begin_step` replaces it
    with the job's state.

    Attributes:
        id: See `Member.id`.
        is_main: Whether this is the main node.
        seed: Equal on the workers of this node, and different on other nodes.
        record: The newest record whose state this node has had. Equal on its workers, and None until it has joined.
        adapter: A strategy may set this before `begin`.
        has_left: Whether this node has left the job for good. The loop must then save and stop.
        failure: Why it has left, unless it was told to, or its loop has ended before the job.
        final_step: The number of the job's steps, once it has ended and this node has the final model, or needs none.
        rounds_by_num_nodes: How many of the strategy's rounds this node has completed, by the number of nodes in them.
    """

    id: str
    is_main: bool
    seed: int
    record: JobRecord | None = None
    adapter: JobAdapter | None = None
    has_left = False
    failure: str | None = None
    final_step: int | None = None
    rounds_by_num_nodes: Counter[int]

    @abstractmethod
    def wait_for_job(self) -> JobSpec:
        """Return what the main node trains, once there is one. Only other nodes call this, before `begin`.

        Raises:
            NodeRefusedError: If the main node has another version.
            RunError: If none appears within the timeout.
        """

    @abstractmethod
    def membership(self, shared_state: SharedState, local: Members, shard: int = 0) -> Membership:
        """Implement `Context.membership`. The members are the workers of all nodes that have the same `shard`.

        Several strategies may each ask for one, in the same order on all nodes. Only one round is open at a time.

        Args:
            local: Those of the members that belong to this node, in a group that nothing else uses.
        """

    @property
    @abstractmethod
    def has_membership(self) -> bool:
        """Whether a strategy has asked for one."""

    @abstractmethod
    def begin(self, loop: ElasticLoop) -> None:
        """Call before the first step, once the checkpoint is loaded. This does not wait for other nodes."""

    @abstractmethod
    def begin_step(self) -> Assignment | None:
        """Return this node's part of the next step, or None if it has left or the job has no more steps.

        Here a node joins, catches up, or sends the state to others. So this may overwrite the weights and `loop.step`.
        A node without a share stands by here, outside the job, and joins again later.
        Until `end_step` or `RepeatStep`, further calls return the same assignment.

        Raises:
            NodeRefusedError: If the job refuses this node, or if this is a second main node.
            RunError: If this node could not join within the timeout. It then has nothing new to save.
        """

    @abstractmethod
    def planned_share(self, step: int) -> range:
        """Return this node's positions in the global batch of a later step, unless a node joins or is lost first."""

    @abstractmethod
    def busy(self) -> AbstractContextManager[None]:
        """Return a block for long work that the job should wait for. Its time does not count toward any deadline.

        One worker may call this alone. Compiling needs no such block.
        """

    @abstractmethod
    def request_standby(self, steps: int) -> None:
        """Give up this node's share at the next commit, if the others can take the batch. Call after `membership`.

        The node then waits in `begin_step` until `steps` steps have passed, a member is lost, or the job ends.
        The main node cannot stand by.
        """

    @abstractmethod
    def end_step(self) -> None:
        """Count the step, after all its optimizers and schedulers have stepped."""

    @abstractmethod
    def all_gather(self, value: Any) -> list[Any] | None:
        """Return a small JSON value from the first worker of each member, beginning with the main node.

        This is a round, so all members must call it at the same point, and all get the same list. A node that has
        dropped out gets None.
        """

    @abstractmethod
    def average(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor] | None:
        """Return the members' mean of those `tensors` that differ, weighted by their shares. See `all_gather`."""

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Return the job's part of the main node's checkpoint, such as the other nodes' positions in their own data.

        Call it between steps, after the strategy's `state_dict`. It communicates with no other worker.
        """

    @abstractmethod
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the result of `state_dict`, before `begin`. It has no effect on other nodes than the main one."""

    @abstractmethod
    def leave(self, failure: str | None = None) -> None:
        """Leave at the next step. One worker may call this alone, in any thread or signal handler.

        After a few seconds, the node gives up its open round, and the main node commits it without the others.

        Args:
            failure: An error of this worker. The open round is then given up at once, on the main node too.
        """

    @abstractmethod
    def finish(self, finish_strategy: Callable[[], None]) -> None:
        """Load the job's final model. On the main node, this ends the job for all.

        Another node only leaves, unless the main node ends the job too. `final_step` then stays None.

        Args:
            finish_strategy: Runs the strategy's last rounds.
        """

    @abstractmethod
    def close(self, error: str | None = None) -> None:
        """Tell the others that this node is gone, and disconnect. The main node shows the `error` of any worker."""
