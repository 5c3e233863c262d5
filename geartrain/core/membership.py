"""Who takes part in a round of a strategy's exchanges.

Sampling, churn and a dead node are one question, which the context answers. A strategy runs every round like this:

    send(membership.start_round())                  # starts the exchange on `members.group`
    membership.complete_round(wait, undo, send)

At most one round is open at a time.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

import torch.distributed as dist

from geartrain.core.gradients.finite import UpdateNorms


@dataclass(frozen=True, eq=False, kw_only=True)
class Members:
    """The workers of one round.

    Attributes:
        group: Their process group. If the members can change, nothing else uses it, its collectives raise
            `RuntimeError` when a member is lost, and it needs no common launch order with other groups.
        second_group: In an elastic job, another group of the same workers. It lets several buckets be in flight. An
            operation of either group writes its outputs only in `wait`, so it can be abandoned after a failure.
        nodes: Node index of each group rank.
        rejoined: Whether this worker was away, and has just received the shared state. What it has computed belongs
            to older weights, so its weight in this round must be zero.
        node_share: In an elastic job, a worker knows its weight only relative to the others of its node. This is the
            factor that makes it relative to all members.
        mixes_devices: Whether the members may have different types of device. The group then takes CPU tensors too.
        norms: In an elastic job, collects what this worker sends and receives. If that is not finite, the round fails,
            and is repeated with `rejoined` on the node at fault.
        is_void: Whether no member has a finite contribution, so that the result must not be applied.
    """

    group: dist.ProcessGroup
    second_group: dist.ProcessGroup | None = None
    nodes: tuple[int, ...]
    rejoined: bool = False
    node_share: float = 1.0
    mixes_devices: bool = False
    norms: UpdateNorms | None = None
    is_void: bool = False


class SharedState(Protocol):
    """The state that is equal on all members at the start of a round, and that a worker which was away needs.

    It consists of tensors and the values and containers of `typed_json`. A new worker may lack some of the tensors,
    such as an optimizer's moments.
    """

    def shared_state_dict(self) -> dict[str, Any]: ...

    def load_shared_state_dict(self, state: dict[str, Any]) -> None: ...


class RepeatStep(Exception):
    """Raised by `Membership.start_round` if the job `repeats_steps` and the step's assignment is no longer valid.

    The loop discards the step, and calls `begin_step` again without `end_step`.
    """


class Membership(ABC):
    """Agrees with the other workers on the members and the outcome of each round. See `Context.membership`."""

    @abstractmethod
    def start_round(self) -> Members:
        """Return the members of the next round.

        This may load the shared state, and so overwrite the weights. Do not call it during forward or backward.
        """

    @abstractmethod
    def finish_round(self, succeeded: bool) -> bool:
        """Report whether the exchange succeeded here, and return whether it did on all remaining members.

        They all get the same answer. If it is False, none of them may use the result, and all repeat the round. Call
        this outside of the `except` block: the error keeps the connections of the failed operation open.
        """

    def complete_round(
        self, wait: Callable[[], bool], undo: Callable[[], None], send: Callable[[Members], None]
    ) -> None:
        """Repeat the open round until it has succeeded on all remaining members.

        Args:
            wait: Waits for the exchange, and returns False if that has raised `RuntimeError`.
            undo: Restores the values from before the exchange.
            send: Starts it again.
        """
        while not self.finish_round(wait()):
            undo()
            send(self.start_round())


class DelayableMembership(Membership):
    """The membership of an elastic job, in which the round of hooks that look ahead may end in the next step.

    Such a round describes the step in which it was first started. It never raises `RepeatStep`.
    """

    @property
    @abstractmethod
    def must_wait(self) -> bool:
        """Whether the open round must be finished in its own step, because the members pause or change after it."""

    @property
    @abstractmethod
    def is_skipped(self) -> bool:
        """Whether no member applies the result of the last round. While that is open, only this worker counts."""

    @property
    @abstractmethod
    def delivered_fraction(self) -> float:
        """The factor for the mean of the last round. It is less than 1 if a later step makes up for a lost share."""

    @abstractmethod
    def delay_round(self) -> Callable[[bool], bool]:
        """Let the next step begin with the round still open. All workers of a node call this at the same point.

        Returns:
            A function for a background task, which lets the round be committed meanwhile. It takes the argument of
            `finish_round`, and must have returned before that is called. On the main node, it returns whether the round
            has been committed with a result to apply. Other nodes do not wait for that, and get False.
        """


class MemberSource(Protocol):
    """What the training loop puts into `Context.roster`."""

    def membership(self, shared_state: SharedState) -> Membership: ...

    @property
    def is_member(self) -> bool:
        """Whether this worker has the current shared state."""


class AllWorkers(Membership):
    """Every worker takes part in every round. A failed exchange ends the run, so the caller must not catch it."""

    def __init__(self, members: Members) -> None:
        self._members = members

    def start_round(self) -> Members:
        return self._members

    def finish_round(self, succeeded: bool) -> bool:
        assert succeeded, "nobody can be left out, so repeating the round would not help"
        return True
