"""Chooses the machines of a fixed job, and decides when it starts again. This module does no I/O.

Only heartbeats tell a lost machine from a slow one, so ranks never time out by themselves. A machine is lost if it is
silent, leaves, has started `geartrain join` anew, or if its rank was killed. One whose ranks have exited with 0 has
finished. Any other exit is an error, which another attempt would repeat.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from geartrain.elastic.heartbeat import DISCOVERY_SECONDS, SILENCE_SECONDS
from geartrain.elastic.presence import MachineReport, RanksExit
from geartrain.elastic.protocol import random_id
from geartrain.pool.fixed.messages import Attempt, FixedKind, JobMachine

RETURN_SECONDS = 6.0
"""For how long a lost machine is awaited. With the same number of machines, a job computes the same weights."""

MAX_KILLS = 3
"""A rank that is killed this often in a row probably lacks memory, so its machine counts as failed."""

_HEALTHY_SECONDS = 600.0  # an attempt that lasts this long ends a row of kills
_KILLED_CODES = (137, 143)  # after SIGKILL and SIGTERM, of which Windows lacks the first


@dataclass(frozen=True)
class _Heard:
    name: str
    report: MachineReport
    time: float


class JobSupervisor:
    """The decisions of one fixed job. All times are in seconds on one clock.

    Args:
        main: The main node, which is part of every attempt.
        nodes: The number of machines, with the main node. By default, all that are online.
        min_nodes: The job never runs on fewer.
    """

    def __init__(self, main: JobMachine, kind: FixedKind, nodes: int | None, min_nodes: int, now: float) -> None:
        self.attempt: Attempt | None = None  # the last one
        self._main = main
        self._kind = kind
        self._heard: dict[str, _Heard] = {}
        self._wanted = nodes
        self._fewest = max(min_nodes, nodes or 1) if kind == "program" else min_nodes
        self._changed_time = now  # of the job's start, or of the last attempt's start or end
        self._num_kills = 0

    def hear(self, user: str, name: str, report: MachineReport, now: float) -> None:
        """Note a machine's heartbeat."""
        self._heard[user] = _Heard(name, report, now)

    # --- between attempts ---------------------------------------------------------------------------------------------

    def start_attempt(self, now: float) -> Attempt | None:
        """Return a new attempt, or None while machines are missing or not ready."""
        is_discovering = self._wanted is None and now - self._changed_time < DISCOVERY_SECONDS
        if is_discovering or self.num_missing(now) > 0:
            return None
        machines = [self._main]
        for user in self._choose(now):
            heard = self._heard[user]
            ranks = heard.report.ranks
            if ranks is None or not ranks.is_ready:
                return None
            machines.append(JobMachine(id=ranks.id, user=user, name=heard.name, workers=ranks.workers))
        number = 0 if self.attempt is None else self.attempt.number + 1
        self.attempt = Attempt(id=random_id(), number=number, machines=tuple(machines))
        self._wanted = self._wanted or len(machines)
        self._changed_time = now
        return self.attempt

    def num_missing(self, now: float) -> int:
        """Return how many more machines must come online before the next attempt."""
        needed = self._fewest
        if self.attempt is None:
            needed = max(needed, self._wanted or 1)
        elif now - self._changed_time < RETURN_SECONDS:
            needed = max(needed, len(self.attempt.machines))
        return needed - 1 - len(self._choose(now))

    def left_out(self, now: float) -> list[str]:
        """Return the names of the online machines whose invites do not allow this job."""
        return sorted(heard.name for heard in self._heard.values() if _is_online(heard, now) and self._is_barred(heard))

    def lacks_only_left_out(self, now: float) -> bool:
        """Return whether enough machines are online for the first attempt, but only with those that are left out."""
        online = [heard for heard in self._heard.values() if _is_online(heard, now)]
        num_allowed = sum(not self._is_barred(heard) for heard in online)
        return self.attempt is None and num_allowed < self._fewest - 1 <= len(online)

    def _choose(self, now: float) -> list[str]:
        """Return the users of the other machines: those of the last attempt, then those with a GPU, by memory."""
        before = [] if self.attempt is None else [machine.user for machine in self.attempt.machines]

        def precedence(user: str) -> tuple[float, bool, int, str]:
            position = before.index(user) if user in before else math.inf
            description = self._heard[user].report.description
            return position, description.device == "CPU", -(description.memory or 0), user

        users = [user for user, heard in self._heard.items() if _is_online(heard, now) and self._can_help(heard)]
        return sorted(users, key=precedence)[: None if self._wanted is None else max(self._wanted, self._fewest) - 1]

    def _can_help(self, heard: _Heard) -> bool:
        ranks = heard.report.ranks
        is_leaving = ranks is not None and ranks.is_leaving
        return heard.report.state != "failed" and not is_leaving and not self._is_barred(heard)

    def _is_barred(self, heard: _Heard) -> bool:
        """A machine could lie, but the server would not pass on its messages; see `PoolRank`."""
        return self._kind == "program" and not heard.report.can_launch

    # --- during an attempt --------------------------------------------------------------------------------------------

    def find_loss(self, now: float, listening_seconds: float) -> str | None:
        """Say which machine the attempt has lost, if any.

        Args:
            listening_seconds: For how long the launcher has been connected without a break.
        """
        for machine, heard, ended in self._others():
            ranks = heard.report.ranks
            if ended is not None and ended.code in _KILLED_CODES and self._num_kills + 1 < MAX_KILLS:
                return f"the process on {machine.name} was killed"
            if ended is not None:
                continue
            if heard.report.has_left or ranks is None or ranks.id != machine.id:
                return f"{machine.name} has left"
            if min(now - heard.time, listening_seconds) > SILENCE_SECONDS:
                return f"{machine.name} does not answer"
        return None

    def find_leaving(self) -> str | None:
        """Say which machine has asked its ranks to stop, if any. They may still be saving a checkpoint."""
        for machine, heard, _ in self._others():
            if heard.report.ranks is not None and heard.report.ranks.is_leaving:
                return f"{machine.name} has left"
        return None

    def find_failure(self) -> str | None:
        """Return the error of another machine's ranks, if any. Call if `find_loss` has found nothing."""
        for machine, _, ended in self._others():
            if ended is not None and ended.code != 0:
                return f"{machine.name} failed: {ended.error}"
        return None

    def have_others_exited(self) -> bool:
        """Return whether the ranks on all other machines have ended."""
        return all(ended is not None for _, _, ended in self._others())

    def note_loss(self, now: float) -> None:
        """Note that the attempt was stopped after a loss."""
        if now - self._changed_time > _HEALTHY_SECONDS:
            self._num_kills = 0
        self._num_kills += any(ended is not None and ended.code in _KILLED_CODES for _, _, ended in self._others())
        self._changed_time = now

    def note_refusal(self) -> bool:
        """Note that the ranks have refused to start. Return whether that is because machines are missing."""
        assert self.attempt is not None and self._wanted is not None, "an attempt has started"
        size = len(self.attempt.machines)
        if size >= self._wanted or self._kind == "program":
            return False
        self._fewest = size + 1
        return True

    def _others(self) -> list[tuple[JobMachine, _Heard, RanksExit | None]]:
        """Return the attempt's other machines, each with its last heartbeat and with how its ranks have ended."""
        assert self.attempt is not None, "an attempt has started"
        others = []
        for machine in self.attempt.machines[1:]:
            heard = self._heard[machine.user]
            ended = None if heard.report.ranks is None else heard.report.ranks.last_exit
            others.append((machine, heard, ended if ended and ended.attempt_id == self.attempt.id else None))
        return others


def _is_online(heard: _Heard, now: float) -> bool:
    return now - heard.time <= SILENCE_SECONDS and not heard.report.has_left
