"""What the round protocol needs from the network: heartbeats and channels.

Each worker has its own transport. Any thread may call its methods. It reconnects by itself until it is closed, and
never gives up on a peer: the protocol decides who has failed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, Protocol

if TYPE_CHECKING:
    from geartrain.network.channel import Channel

Sender = Literal["main", "node", "machine"]
"""The kinds of heartbeat: a main node's record, another node's presence, and the state of a machine of the pool."""

Role = Literal["main", "node", "worker", "observer"]
"""Who uses a transport: the first worker of the main node or of another node, any further worker, or a viewer."""


@dataclass(frozen=True)
class PeerHeartbeat:
    """The last heartbeat of a peer, and its age in seconds."""

    payload: bytes
    age: float


class JobTransport(Protocol):
    """One worker's connection to the server. Peers know it by an address of letters, digits and hyphens."""

    @property
    def error(self) -> str | None:
        """Why the server cannot be reached at the moment, or None."""

    def check(self) -> None:
        """Raise a `GeartrainError` if waiting for the server would not help."""

    def set_heartbeat(self, payload: Callable[[], bytes | None]) -> None:
        """Send `payload()` now, and then twice a second, without blocking. It may be lost. None skips a heartbeat."""

    def heartbeats(self, sender: Sender) -> Mapping[str, PeerHeartbeat]:
        """Return the last heartbeat from each other address. Only a main node and an observer hear every node."""

    def listening_seconds(self) -> float:
        """Return for how long heartbeats could be received without a break. A disconnect or a freeze resets it to 0."""

    def wait(self, timeout: float) -> None:
        """Block until a new heartbeat has arrived since the last call, or for `timeout` seconds."""

    def channel(self, name: str, addresses: Sequence[str], nodes: Sequence[int]) -> Channel:
        """Return a channel between `addresses`, without communicating. `nodes` has the node index of each.

        A name is used only once. Members open the channel at different times, and wait for each other until it is
        aborted. Several channels can be open at once.
        """

    def rate_to(self, address: str) -> float | None:
        """Return the bytes per second at which long messages have lately reached a peer, if there were any."""

    def is_transferring(self) -> bool:
        """Return whether a transfer has made progress on this worker just now; see `Transfers.is_working`."""

    def close(self) -> None:
        """Deliver the last heartbeat, and disconnect."""
