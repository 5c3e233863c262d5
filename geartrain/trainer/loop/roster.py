"""`Roster`, the members of each round among the workers of one launch: those whose nodes are available.

A worker that is not a member keeps its thread or process, and skips its steps. It follows the strategy's schedule in
a group of its own, so it neither computes nor communicates, but takes part in evaluations and checkpoints. All workers
keep the same list of members, because they read the same decisions from a coordination log.

    a node dies        its work is lost; the next exchange, or the open one, ends once the others have noticed
    a node leaves      it completes its round
    a node joins       it enters the next exchange with a weight of zero, or with sampling it waits for the next draw

A new member receives the shared state from an old one, over the network. If all members are gone, the first one keeps
that state until another worker is available.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import RankFailed
from geartrain.common.seeding import derive_seed
from geartrain.common.torch_compat import tree_map
from geartrain.common.torch_compat.introspection import tree_leaves
from geartrain.common.units import format_time
from geartrain.core.context import Context
from geartrain.core.control_plane import MEMBERSHIP_LOG_NAME, Availability, CoordinationMessage
from geartrain.core.membership import Members, Membership, SharedState

_STATE_TAG = 80


@dataclass(frozen=True)
class _Decision(CoordinationMessage):
    """Which workers were available at `time`, when the first member reached decision number `index`.

    Attributes:
        dead: The members that have died since the previous decision.
        resume_time: When the others have noticed that, and at least one worker is available.
    """

    index: int
    time: float
    absent: Sequence[int]
    dead: Sequence[int]
    resume_time: float


def draw(population: int, count: int, seed: int, round_index: int) -> list[int]:
    """Return the `count` of `population` candidates that are drawn for a round, without replacement and in order."""
    generator = np.random.default_rng(derive_seed(seed, 0, f"clients of round {round_index}"))
    return sorted(generator.choice(population, count, replace=False).tolist())


class Roster(Membership):
    """One worker's view of the members. All workers make the same calls.

    Args:
        is_sampled: Whether members change only in `change_members`.

    Attributes:
        members: The ranks that have the current shared state.
        states: What a new member receives: the strategy's `SharedState`, and that of the training loop.
    """

    def __init__(self, ctx: Context, availability: Availability, *, is_sampled: bool) -> None:
        self._ctx = ctx
        self._is_sampled = is_sampled
        self._availability = availability
        self.states: list[SharedState] = []
        self.members = list(range(ctx.num_workers))
        self._only_keeps_state = False  # all members are gone, and the list holds the one that has the state
        self._has_rejoined = False
        self._decided_at = -math.inf
        self._drop(self._availability.absent_at_start)

        self._log = ctx.control_plane.open_coordination_log(MEMBERSHIP_LOG_NAME)
        self._decisions: deque[_Decision] = deque()
        self._num_decisions = 0
        self._num_transfers = 0
        self._group_ranks: list[int] = []
        self._group: dist.ProcessGroup | None = None
        self._own_group: dist.ProcessGroup | None = None
        for rank in range(ctx.num_workers):  # every rank takes part in creating every group
            self._own_group = ctx.group([rank], gloo=True) or self._own_group

    def membership(self, shared_state: SharedState) -> Membership:
        """Implement `Context.membership`."""
        self.states.append(shared_state)
        return self

    @property
    def is_member(self) -> bool:
        """Whether this worker has the current shared state."""
        return self._ctx.rank in self.members

    @property
    def may_train(self) -> bool:
        """Whether this worker is a member, and its node is alive."""
        return self.is_member and not self._only_keeps_state and not self._find_dead([self._ctx.rank])

    # --- the strategy's side ---

    def start_round(self) -> Members:
        ctx = self._ctx
        decision = self._decide(needs_worker=True)
        self._drop(decision.dead)
        away = {*decision.absent, *self.members}
        joining = [] if self._is_sampled else [rank for rank in range(ctx.num_workers) if rank not in away]
        if self._only_keeps_state and self.members[0] not in decision.absent:  # it is back
            self._only_keeps_state = False
            self._has_rejoined = True
        self._has_rejoined = self._has_rejoined or self._only_keeps_state or ctx.rank in joining
        self._send_state(joining)
        self.members = sorted([*self.members, *joining])

        if self.members != self._group_ranks:
            if self._group is not None:
                dist.destroy_process_group(self._group)
            self._group = ctx.group(self.members, gloo=True)
            self._group_ranks = list(self.members)
        if self._group is None:
            assert self._own_group is not None, "each worker has one"
            return Members(group=self._own_group, nodes=(ctx.nodes[ctx.rank],), rejoined=True)
        nodes = tuple(ctx.nodes[rank] for rank in self.members)
        return Members(group=self._group, nodes=nodes, rejoined=self._has_rejoined)

    def finish_round(self, succeeded: bool) -> bool:
        if not succeeded:  # the thread of a dead node completes its transfers, so a fault cannot be the reason
            raise RankFailed(f"the exchange of rank {self._ctx.rank} failed, although no member was lost")
        decision = self._decide(needs_worker=False)
        if decision.dead and len(self.members) > 1:
            self._drop(decision.dead)
            return False
        self._has_rejoined = False
        if not self._is_sampled:  # otherwise those that leave still serve the next sample
            self._only_keeps_state = False
            self._drop(decision.absent)
        return True

    # --- the training loop's side ---

    def available_workers(self) -> list[int]:
        """Return the ranks that can run a client in the next round. Waits until there is at least one."""
        decision = self._decide(needs_worker=True)
        self._drop(decision.dead)
        absent = set(decision.absent)
        return [rank for rank in range(self._ctx.num_workers) if rank not in absent]

    def change_members(self, ranks: Sequence[int]) -> None:
        """Replace the members between two rounds."""
        old = set(self.members)
        self._send_state([rank for rank in ranks if rank not in old])
        self.members = list(ranks)
        self._only_keeps_state = False

    def update_absent_workers(self) -> None:
        """Give the others the shared state at no cost, so that any workers can resume from a checkpoint of theirs."""
        ctx = self._ctx
        self._num_transfers += 1
        if ctx.rank == self.members[0]:
            states = [state.shared_state_dict() for state in self.states]
            for rank in sorted(set(range(ctx.num_workers)) - set(self.members)):
                ctx.control_plane.send_value(f"state {self._num_transfers} {rank}", states)
        elif not self.is_member:
            self._load_states(ctx.control_plane.receive_value(f"state {self._num_transfers} {ctx.rank}"))

    def state_dict(self) -> dict[str, Any]:
        return {"members": self.members, "only_keeps_state": self._only_keeps_state, "decided_at": self._decided_at}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.members = list(state["members"])
        self._only_keeps_state = state["only_keeps_state"]
        self._decided_at = state["decided_at"]

    # --- deciding ---

    def _drop(self, ranks: Collection[int]) -> None:
        gone = set(ranks)
        remaining = [rank for rank in self.members if rank not in gone]
        self._only_keeps_state = self._only_keeps_state or not remaining
        self.members = remaining or self.members[:1]

    def _find_dead(self, ranks: Sequence[int]) -> list[int]:
        deaths = self._availability.last_deaths()
        return [rank for rank in ranks if deaths.get(rank, -math.inf) > self._decided_at]

    def _decide(self, *, needs_worker: bool) -> _Decision:
        """Return the next decision. The first member that gets here makes it, and non-members wait for it."""
        ctx = self._ctx
        self._num_decisions += 1
        dead = self._find_dead(self.members)
        self._read_decisions(self._log.read())
        # A dead member skips its steps, and would decide too early.
        if not self._decisions and self.is_member and (ctx.rank not in dead or dead == self.members):
            self._log.post(self._make_decision(dead, needs_worker))
        while not self._decisions:
            self._read_decisions(self._log.wait())
        decision = self._decisions.popleft()
        self._decided_at = decision.time
        if decision.resume_time > ctx.clock.now():
            ctx.clock.sleep(decision.resume_time - ctx.clock.now())
        return decision

    def _read_decisions(self, entries: Sequence[CoordinationMessage]) -> None:
        for entry in entries:
            if isinstance(entry, _Decision) and entry.index == self._num_decisions + len(self._decisions):
                self._decisions.append(entry)

    def _make_decision(self, dead: Sequence[int], needs_worker: bool) -> _Decision:
        availability = self._availability
        now = self._ctx.clock.now()
        deaths = availability.last_deaths()
        resume_time = max((deaths[rank] + availability.detection_seconds for rank in dead), default=0.0)
        absent = availability.absent()
        has_worked = len(dead) < len(self.members) and not self._only_keeps_state
        if needs_worker and len(absent) == self._ctx.num_workers and (self._is_sampled or not has_worked):
            arrival = availability.next_arrival()
            if arrival is None and not has_worked:
                raise self._nobody_left_error(now)
            if arrival is not None:
                time, ranks = arrival
                resume_time = max(resume_time, time)
                absent = absent - set(ranks)
        return _Decision(self._num_decisions, now, sorted(absent), dead, resume_time)

    def _nobody_left_error(self, now: float) -> RankFailed:
        return RankFailed(
            f"at t = {format_time(now)} all machines have died or left, and none will come back.\n"
            '  give their events a duration, like "dies for 5 min", or train for fewer steps'
        )

    # --- the shared state ---

    def _send_state(self, ranks: Sequence[int]) -> None:
        """Send the shared state to `ranks`. The members take turns, so that their links share the load."""
        if not ranks:
            return
        ctx = self._ctx
        self._num_transfers += 1
        sources = {rank: self.members[index % len(self.members)] for index, rank in enumerate(ranks)}
        if ctx.rank in sources:
            self._receive_state(sources[ctx.rank])
            return
        targets = [rank for rank, source in sources.items() if source == ctx.rank]
        if not targets:
            return
        states = [state.shared_state_dict() for state in self.states]
        tensors = [leaf.detach().to(ctx.device).contiguous() for leaf in tree_leaves(states) if _is_sent(leaf)]
        with untimed():
            outline = tree_map(_outline_tensor, states)
        works = []
        for rank in targets:
            ctx.control_plane.send_value(f"state {self._num_transfers} {rank}", outline)
            works += [dist.isend(tensor, group=ctx.workers, group_dst=rank, tag=_STATE_TAG) for tensor in tensors]
        for work in works:
            assert work is not None, "every worker is in the group"
            work.wait()

    def _receive_state(self, source: int) -> None:
        ctx = self._ctx
        works = []

        def receive(leaf: Any) -> Any:
            if not _is_sent(leaf):
                return leaf
            tensor = torch.empty_like(leaf, device=ctx.device, memory_format=torch.contiguous_format)
            works.append(dist.irecv(tensor, group=ctx.workers, group_src=source, tag=_STATE_TAG))
            return tensor

        outline = ctx.control_plane.receive_value(f"state {self._num_transfers} {ctx.rank}")
        states = tree_map(receive, outline)
        for work in works:
            assert work is not None, "every worker is in the group"
            work.wait()
        self._load_states(states)

    def _load_states(self, states: Sequence[dict[str, Any]]) -> None:
        for own, state in zip(self.states, states, strict=True):
            own.load_shared_state_dict(state)


def _is_sent(leaf: Any) -> bool:
    """Return whether `leaf` travels over the network. Counters and the states of generators stay on their node."""
    return isinstance(leaf, Tensor) and leaf.ndim > 0 and leaf.dtype != torch.uint8


def _outline_tensor(leaf: Any) -> Any:
    return torch.empty_like(leaf, device="meta") if _is_sent(leaf) else leaf
