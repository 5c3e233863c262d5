"""What the hosts tell each other through the lighthouse, and what follows from it.

The lighthouse decides who is present, and gives all of them the same list of requests. The functions here read that
list, so all hosts come to the same result.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from geartrain.runtime.quorum.links import Endpoint

Purpose = Literal["start", "repeat", "vote", "end", "choose"]
"""To start a round, to repeat one that has failed, to say how the open one went, or to agree on the final model.

A host that has yet to choose its strategy is not part of the job, and only looks at the others.
"""


@dataclass(frozen=True, kw_only=True)
class Version:
    """Identifies a host's shared state. Hosts with the same `name` have the same state.

    Attributes:
        name: That of the round that produced it, or else a checksum of what the host has started from.
        step: The number of steps that it contains.
        rounds: How many rounds have produced it since the job was last started.
    """

    name: str
    step: int
    rounds: int = 0


@dataclass(frozen=True, kw_only=True)
class WorkerAddress:
    """A worker of a host. `shard` numbers the part of the model that it holds, and is 0 for the whole."""

    endpoint: Endpoint
    shard: int


@dataclass(frozen=True, kw_only=True)
class Request:
    """One host's request for a quorum.

    Attributes:
        host: Its ID, which sorts by the time of its start.
        nonce: Differs in each request.
        job: What must be equal on all hosts, by description.
        data: A checksum of its first batch, or "" if that is not known.
        weight: See `QuorumHost.weight`.
        step: The step that it is in, from 0. The number of steps once it `is_finishing`.
        is_finishing: Whether it has taken its last step.
        group: The name of its process group, or "" if that is broken.
        round, succeeded: For a vote, the name of the open round and how it went.
    """

    host: str
    nonce: str
    purpose: Purpose
    job: dict[str, str]
    data: str
    weight: float
    version: Version
    step: int
    is_finishing: bool
    workers: tuple[WorkerAddress, ...]
    group: str = ""
    round: str = ""
    succeeded: bool = False


@dataclass(frozen=True)
class Round:
    """The hosts that go on together.

    Attributes:
        current: Those that have the newest state.
        behind: Those that first get it from one of them.
    """

    current: tuple[Request, ...]
    behind: tuple[Request, ...] = ()

    @property
    def hosts(self) -> list[Request]:
        """All of them, in the order of their ranks."""
        return sorted([*self.current, *self.behind], key=lambda request: request.host)

    @property
    def name(self) -> str:
        """32 hexadecimal digits that no other round has."""
        return hashlib.sha256(" ".join(request.nonce for request in self.hosts).encode()).hexdigest()[:32]

    @property
    def ends_job(self) -> bool:
        """Whether the hosts agree on the final model, instead of running an exchange of the strategy."""
        return self.current[0].purpose == "end"


def find_job(requests: Sequence[Request]) -> dict[str, str]:
    """Return the job that the lighthouse serves: the one that is running, else that of most hosts, else the first."""

    def seniority(request: Request) -> tuple[bool, int]:
        return request.version.rounds > 0, sum(other.job == request.job for other in requests)

    return max(sorted(requests, key=lambda request: request.host), key=seniority).job


def find_newest(requests: Sequence[Request]) -> list[Request]:
    """Return the hosts that have the newest state. Of equally new ones, that of most hosts wins, else the first."""
    requests = sorted(requests, key=lambda request: request.host)
    counts = Counter(request.version.name for request in requests)

    def age(request: Request) -> tuple[int, int, int]:
        return request.version.step, request.version.rounds, counts[request.version.name]

    newest = max(requests, key=age)
    running = [request for request in requests if request.version.rounds > 0]
    if running and newest.version.rounds == 0:
        # A checkpoint from within the current period is no reason to discard what the others have computed in it.
        # That includes the step that they are in, which a pre-empted host has completed alone.
        newest_running = max(running, key=age)
        if newest.version.step <= newest_running.step + 1:
            newest = newest_running
    return [request for request in requests if request.version.name == newest.version.name]


def plan_round(requests: Sequence[Request]) -> Round | None:
    """Return the round that begins now, if any. Hosts that are not in it ask again."""
    current = find_newest(requests)
    if any(request.purpose == "vote" for request in current):
        return None
    others = [request for request in requests if request not in current]

    # The job ends as soon as a host with the newest state does. All others then get its final model.
    finishing = [request for request in current if request.is_finishing]
    exchanging = [request for request in finishing if request.purpose != "end"]
    if exchanging:
        last_step = max(request.step for request in exchanging)
        return Round(tuple(request for request in exchanging if request.step == last_step))
    if finishing:
        waiting = [request for request in requests if request not in finishing and request.purpose != "vote"]
        return Round(tuple(finishing), tuple(waiting))

    # A strategy repeats a round at another place in its step than where it starts one. And if a host that joins has
    # made the round fail, it must not do so again.
    if any(request.purpose == "repeat" for request in current):
        return Round(tuple(current))
    joining = [request for request in others if request.purpose == "start" and not request.is_finishing]
    return Round(tuple(current), tuple(joining))


def must_go_alone(own: Request, requests: Sequence[Request]) -> bool:
    """Return whether a host is behind and must complete its failed round alone, to join at the next one."""
    current = find_newest(requests)
    if own in current or own.is_finishing or any(request.is_finishing for request in current):
        return False
    return own.purpose == "repeat"


def count_votes(own: Request, requests: Sequence[Request]) -> bool:
    """Return whether the round of `own` has succeeded on all of its hosts that remain.

    A host that was away for a moment may find others in another attempt at the same round. Only one attempt may count.
    But a host that only waits to repeat cannot fail a last round, which `plan_round` would repeat without it again.
    """
    for request in requests:
        if request.purpose == "vote" and request.round == own.round:
            if not request.succeeded:
                return False
        elif request.version.name == own.version.name:
            if request.purpose == "vote":
                return False
            if request.purpose == "repeat" and not own.is_finishing:
                return False
    return True
