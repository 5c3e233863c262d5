"""What nodes say in their heartbeats, and which of them count as alive."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from pydantic import PositiveInt, ValidationError

from geartrain.common.job_record import Identifier, Member, Message, State
from geartrain.elastic.transport import JobTransport

SILENCE_SECONDS = 5.0
"""A node that is not heard for this long has failed."""

DISCOVERY_SECONDS = 1.2
"""After listening for this long, a node has heard the others that are connected."""


class DownloadRequest(Message):
    """Asks the member `donor` for the state, on the channel `id`. With `follows`, also for all later updates."""

    id: Identifier
    donor: Identifier
    follows: bool = False


class MeasuringPlan(Message):
    """The nodes that measure their links together, on the channel `id`."""

    id: Identifier
    nodes: tuple[Member, ...]


class BatchProposal(Message):
    """The batch sizes for a job that does not exist yet; see `JobSpec`. The one with the earliest Unix time counts."""

    time: float
    batch: PositiveInt
    loader_batch: PositiveInt


class Presence(Message):
    """The payload of a node's heartbeats.

    Attributes:
        job_id: The job that has accepted it, or that its checkpoint belongs to.
        state, step: The last committed state that it has, if any, and the steps that its loop has completed.
        is_exact: False if it has since applied an update that was not committed.
        is_evicted: Whether its weights are those with which it was evicted. The job never continues from them.
        is_standby: Whether it waits outside the job, because it has no share.
        is_waiting: Whether it wants to become a member.
        is_ready: Whether the members should pause for that.
        is_paused: Whether it is a member that waits between two steps, and so can send the state.
        is_blocked: Whether it waits for an exchange or a commit.
        round_id, purpose: Its open round, and what it exchanges in it.
        download, closed_uploads: Its request for the state, and the last requests that it no longer serves.
        is_choosing, measuring: Whether it needs a strategy for a job that does not exist yet, and how it finds one.
        is_timing: Whether it still times its own step, and so cannot measure links yet.
        proposal: The batch sizes with which it would create the job.
        has_left: Whether it is about to disconnect.
    """

    node: Member
    job_id: Identifier | None = None
    state: State | None = None
    step: int = 0
    is_exact: bool = True
    is_evicted: bool = False
    is_standby: bool = False
    is_waiting: bool = False
    is_ready: bool = True
    is_paused: bool = False
    is_blocked: bool = False
    round_id: Identifier | None = None
    purpose: str = ""
    download: DownloadRequest | None = None
    closed_uploads: tuple[Identifier, ...] = ()
    is_choosing: bool = False
    measuring: MeasuringPlan | None = None
    is_timing: bool = False
    proposal: BatchProposal | None = None
    has_left: bool = False


class Peers:
    """Sends this node's presence, and reads that of the others. Only one thread may update it.

    Attributes:
        own: This node's presence.
        is_healthy: While it is False, no heartbeats are sent.
        is_blocked: See `Presence`. Any thread may set these two.
    """

    def __init__(self, transport: JobTransport, node: Member, *, sends_heartbeats: bool = True) -> None:
        self._transport = transport
        self._sends_heartbeats = sends_heartbeats
        self.own = Presence(node=node)
        self.is_healthy = True
        self.is_blocked = False

    def update(self, **changes: Any) -> None:
        """Change fields of `own`. The others learn of it with the next heartbeat."""
        self.own = self.own.replace(**changes)

    def announce(self, **changes: Any) -> None:
        """Change fields of `own`, and send a heartbeat at once if they differ. Heartbeats begin with the first."""
        if any(getattr(self.own, name) != value for name, value in changes.items()):
            self.update(**changes)
            if self._sends_heartbeats:
                self._transport.set_heartbeat(self._payload)

    def _payload(self) -> bytes | None:
        if not self.is_healthy:
            return None
        return self.own.replace(is_blocked=self.is_blocked).encode()

    def alive(self) -> dict[str, Presence]:
        """Return the other nodes that were heard lately, by ID."""
        return {node_id: presence for node_id, presence in self._heard().items() if not presence.has_left}

    def failed(self, nodes: tuple[Member, ...]) -> list[Member]:
        """Return those of `nodes` that are gone. A node that was deaf itself does not blame the others for silence."""
        heard = self._heard()
        can_judge = self._transport.listening_seconds() >= SILENCE_SECONDS
        failed = []
        for node in nodes:
            is_gone = heard[node.id].has_left if node.id in heard else can_judge
            if is_gone and node.id != self.own.node.id:
                failed.append(node)
        return failed

    def has_discovered_all(self) -> bool:
        """Return whether `alive` has had the time to become complete."""
        return self._transport.listening_seconds() >= DISCOVERY_SECONDS

    def _heard(self) -> dict[str, Presence]:
        heard = {}
        for heartbeat in self._transport.heartbeats().values():
            presence = _parse_presence(heartbeat.payload) if heartbeat.age < SILENCE_SECONDS else None
            if presence is not None and presence.node.id != self.own.node.id:
                heard[presence.node.id] = presence
        return heard


def worker_address(node_id: str, rank: int = 0) -> str:
    """Return the address of a node's worker on the `JobTransport`."""
    return node_id if rank == 0 else f"{node_id}-{rank}"


@lru_cache(maxsize=256)
def _parse_presence(payload: bytes) -> Presence | None:
    try:
        return Presence.model_validate_json(payload)
    except ValidationError:
        return None
