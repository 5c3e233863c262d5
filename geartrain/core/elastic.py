"""What a training loop and its node know of each other in an elastic job, whose nodes may fail, leave and join.

Each node is a launch of its own, so its `Context` covers only its own workers. Nodes meet only in rounds; see
`membership.py`. One of them is the main node, which decides everything and always has the current model. The built-in
loop and a user's loop both implement `Loop`, and run like this:

    node.begin(loop, setup)
    while (assignment := node.begin_step()) is not None:
        ...fetch the assigned samples, and take the step...
        node.count(Work(...))
        node.end_step()
    if node.has_left:
        ...save and stop...
    node.finish(finish_strategy)
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol, SupportsFloat

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.core.membership import Members, Membership, SharedState

if TYPE_CHECKING:
    from geartrain.common.job_record import Advice, JobRecord, JobSpec, Report
    from geartrain.common.sharing import AuditReport, Sharing


@dataclass(frozen=True, kw_only=True)
class NodeCapacity:
    """The shares that a node can take. See `Member` for the attributes."""

    min_share: int = 1
    max_share: int | None = None
    max_microbatch: int | None = None
    needs_share: bool = False
    can_look_ahead: bool = True
    prefetch_steps: int = 0
    local_samples: int | None = None
    data_id: str | None = None


@dataclass(frozen=True, kw_only=True)
class LoopSetup:
    """What a loop trains, and where it begins.

    Attributes:
        model, optimizers: Several models go into one `nn.ModuleList`.
        spec: What must be equal on all nodes. The node adds the shapes of the model.
        steps_per_round: The usual number of steps between two exchanges.
        is_exchange_exact: Whether every round sends whole gradients, however slow the link is.
        step: The steps that are already complete.
        local_position: See `Work`.
        saved: The result of `ElasticNode.state_dict`, if the loop has loaded a checkpoint. Only the main node uses it.
    """

    model: nn.Module
    optimizers: Sequence[Optimizer]
    spec: JobSpec
    capacity: NodeCapacity = NodeCapacity()
    steps_per_round: int = 1
    is_exchange_exact: bool = False
    step: int = 0
    local_position: int | None = None
    saved: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Assignment:
    """A node's part of one step.

    Attributes:
        step: The index of the step in the job, from 0. Steps that are not timed get the previous assignment again.
        start, stop: The node's range of the global batch. Both are 0 if the job has no global batch size.
        fraction: The node's part of the global batch, or without one, of the job's workers. It may be 0.
        is_whole: Whether that range consists of whole micro-batches, which no worker may divide.
        local_position: In the first step of a node that was restarted, where it continues its own data.
    """

    step: int
    start: int
    stop: int
    fraction: float
    is_whole: bool = False
    local_position: int | None = None


@dataclass(frozen=True, kw_only=True)
class Work:
    """Something that a worker has done in its current step. Any value that is not an integer may still be on a device.

    Attributes:
        samples, job_samples: The samples that it trains on, and those of the whole global batch.
        made_up_samples: Those that it adds from earlier steps; see `JobRecord.lost`.
        loss, loss_count: A mean loss, and the samples or tokens over which it is the mean.
        seconds, node_samples: The time in which its node has computed that many samples, which may be 0.
        relative_length: Their mean length, as a multiple of that of the global batch.
        sums: Further values, which the commit adds up over all workers.
        note: Any small JSON value, which the commit passes on to all members.
        local_position: How many samples its node has read of its own data.
        is_skipped: Whether the loop has left out the step's batch.
    """

    samples: int = 0
    job_samples: int = 0
    made_up_samples: int = 0
    loss: SupportsFloat | None = None
    loss_count: SupportsFloat = 1.0
    seconds: SupportsFloat | None = None
    node_samples: int = 0
    relative_length: float = 1.0
    sums: Mapping[str, SupportsFloat] = field(default_factory=dict)
    note: Any = None
    local_position: int | None = None
    is_skipped: bool = False


class Loop(Protocol):
    """One worker's training loop, as its node sees it.

    Attributes:
        step_weight: Corrects this node's weight in the current step, if its share does not give it exactly.
        has_omitted_update: See `Report`. It is read together with the weights, after the report may have been taken.
    """

    step_weight: float = 1.0
    has_omitted_update: bool = False

    @abstractmethod
    def tensors(self) -> dict[str, Tensor]:
        """Return this worker's part of the final model, by name."""

    @torch.no_grad()
    def load_tensors(self, values: Mapping[str, Tensor]) -> None:
        """Overwrite some of the `tensors`."""
        tensors = self.tensors()
        for name, value in values.items():
            tensors[name].copy_(value)

    @abstractmethod
    def shared_state_dict(self) -> dict[str, Any]:
        """Return what a joining node needs besides the model and the optimizer, such as the schedule."""

    @abstractmethod
    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of the main node's `shared_state_dict`."""

    def prepare_load(self, state: dict[str, Any]) -> None:
        """Get the same `state` before the strategies load theirs. This may replace them."""
        return

    def may_skip_rounds(self) -> bool:
        """Return whether the next step could bypass the strategy, if this is the only worker; see `is_solo`."""
        return False

    def complete_report(self, report: Report) -> Report:
        """Add what only the loop knows of the open round, such as an overflow. It is called for every attempt."""
        return report

    def on_commit(self, record: JobRecord) -> None:
        """Called when a strategy's round has been committed, before its result is applied."""
        return

    def skip_update(self) -> None:
        """Leave out the update of the current step, as all other nodes do. With look-ahead, the strategy does that."""
        return

    def on_standby(self, record: JobRecord) -> None:
        """Called often on the first worker while the node stands by, with the job's latest record."""
        return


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
        is_main: Whether this is the main node.
        seed: Equal on the workers of this node, and different on other nodes.
        adapter: A strategy may set this before `begin`.
        has_stood_by: Whether this node has waited outside the job.
    """

    is_main: bool
    seed: int
    adapter: JobAdapter | None = None
    has_stood_by = False

    @property
    @abstractmethod
    def id(self) -> str:
        """See `Member.id`."""

    @property
    @abstractmethod
    def step(self) -> int:
        """The number of steps that the job has completed. It jumps when this node gets the job's state."""

    @property
    @abstractmethod
    def record(self) -> JobRecord | None:
        """The newest record whose state this node has had. Equal on its workers, and None until it has joined."""

    @property
    @abstractmethod
    def has_left(self) -> bool:
        """Whether this node has left the job for good. The loop must then save and stop."""

    @property
    @abstractmethod
    def failure(self) -> str | None:
        """Why it has left, unless it was told to, or its loop has ended before the job."""

    @property
    @abstractmethod
    def final_step(self) -> int | None:
        """The number of the job's steps, once it has ended and this node has the final model, or needs none."""

    @property
    @abstractmethod
    def is_solo(self) -> bool:
        """Whether the open step, or else the last one, must bypass the strategy, because it has no other worker."""

    @property
    @abstractmethod
    def is_step_timed(self) -> bool:
        """Whether the open step needs `Work.seconds`."""

    @property
    @abstractmethod
    def rounds_by_num_nodes(self) -> Counter[int]:
        """How many of the strategy's rounds this node has completed, by the number of nodes in them."""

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
    def begin(self, loop: Loop, setup: LoopSetup) -> None:
        """Call before the first step, once the checkpoint is loaded. This does not wait for other nodes."""

    @abstractmethod
    def begin_step(self) -> Assignment | None:
        """Return this node's part of the next step, or None if it has left or the job has no more steps.

        Here a node gets the job's state, or sends it to others. So this may overwrite the weights and `step`.
        A node without a share stands by here, outside the job, and joins again later.
        Until `end_step` or `RepeatStep`, further calls return the same assignment.

        Raises:
            NodeRefusedError: If the job refuses this node, or if this is a second main node.
            RunError: If this node could not join within the timeout. It then has nothing new to save.
        """

    @abstractmethod
    def repeat_step(self) -> Assignment:
        """Return this node's new part of the open step, whose commit `is_repeated`. This never waits."""

    @abstractmethod
    def release_strategies(self) -> None:
        """Forget them and any open step, so that new ones can join. The main node also dismisses the other members."""

    @abstractmethod
    def drop_out(self) -> None:
        """On another node, take part in no round until `begin_step` has replaced this node's state by the job's."""

    @abstractmethod
    def limit_passes(self, max_microbatch: int) -> None:
        """On another node with one worker, `drop_out`, and return with this `Member.max_microbatch`."""

    @abstractmethod
    def count_earlier_errors(self, error: str) -> int:
        """After `wait_for_job`, return how often a node with this one's name has left the job with `error`."""

    @abstractmethod
    def count(self, work: Work) -> None:
        """Report `work` with the next commit. One worker may call this alone."""

    @abstractmethod
    def busy(self) -> AbstractContextManager[None]:
        """Return a block for long work that the job should wait for. Its time does not count toward any deadline.

        One worker may call this alone. Compiling needs no such block.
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
    def gather_bytes(self, own: Tensor) -> list[Tensor] | None:
        """Return a CPU tensor of bytes from each worker of each member. It may be large. See `all_gather`."""

    @abstractmethod
    def average(self, tensors: Mapping[str, Tensor], *, only_main: bool = False) -> dict[str, Tensor] | None:
        """Return the members' mean of those `tensors` that differ, weighted by their shares. See `all_gather`.

        Args:
            only_main: Whether to return the values of the main node's first replica instead.
        """

    @abstractmethod
    def set_finding(self, finding: Sharing, speed: float | None = None) -> None:
        """Say what the first test of this node's loop allows, before its first step or `close`. See `Member`."""

    @abstractmethod
    def request_audit(self) -> None:
        """On the main node, take the other members' shares until they pass an audit. One worker may call this alone."""

    @property
    @abstractmethod
    def is_audit_due(self) -> bool:
        """Whether the step of `begin_step` is an audit step. All members then call the next two methods."""

    @abstractmethod
    def begin_audit(self, plan: Any, tensors: Mapping[str, Tensor]) -> tuple[Any, dict[str, Tensor]] | None:
        """Return the JSON and the tensors of the main node's first worker, before any pass. See `all_gather`."""

    @abstractmethod
    def end_audit(self, report: AuditReport) -> None:
        """Call after `end_step`. The commit verifies the members, or takes their shares. See `all_gather`."""

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Return the job's part of the main node's checkpoint, such as the other nodes' positions in their own data.

        Call it between steps, after the strategy's `state_dict`. It communicates with no other worker.
        """

    @abstractmethod
    def note_checkpoint(self, step: int) -> None:
        """Let `status` name the checkpoint of `step`. Call once it has been written."""

    @abstractmethod
    def leave(self, failure: str | None = None) -> None:
        """Leave at the next step. One worker may call this alone, in any thread or signal handler.

        After a few seconds, the node gives up its open round, and the main node commits it without the others.

        Args:
            failure: An error of this worker. The open round is then given up at once, on the main node too.
        """

    @abstractmethod
    def interrupt_workers(self, reason: str, *, aborts_round: bool) -> None:
        """Make this node's other workers raise where they next wait for this one. Call once, on any workers.

        Only `meet_workers` and `close` may follow. A delayed round is from before the error, and is never aborted.
        """

    @abstractmethod
    def meet_workers(self, value: Any) -> list[Any] | None:
        """After that, return the JSON value of each worker, or None if one has died or does not come in time."""

    @abstractmethod
    def finish(self, finish_strategy: Callable[[], None], *, averages_buffers: bool = True) -> None:
        """Load the job's final model. On the main node, this ends the job for all.

        Another node only leaves, unless the main node ends the job too. `final_step` then stays None.

        Args:
            finish_strategy: Runs the strategy's last rounds.
            averages_buffers: On the main node, whether buffers such as batch-norm statistics become the nodes' mean.
                Otherwise all get those of its first replica.
        """

    @abstractmethod
    def close(self, error: str | None = None) -> None:
        """Tell the others that this node is gone, and disconnect. The main node shows the `error` of any worker."""
