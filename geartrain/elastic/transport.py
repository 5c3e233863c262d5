"""What the round protocol needs from the network: a store for one value, heartbeats, messages and channels.

Each worker has its own transport. Any thread may call its methods. It reconnects by itself until it is closed, and
never gives up on a peer: the protocol decides who has failed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from geartrain.elastic.channel import Channel


@dataclass(frozen=True)
class StoreEntry:
    """The content of the store. An empty store has no value. Revisions can repeat after the store has lost writes."""

    value: bytes | None
    revision: int


@dataclass(frozen=True)
class PeerHeartbeat:
    """The last heartbeat of a peer, and its age in seconds."""

    payload: bytes
    age: float


class JobTransport(Protocol):
    """One worker's connection to the server. Peers know it by an address of letters, digits and hyphens."""

    @property
    def error(self) -> str | None:
        """Why the store cannot be read at the moment, or None."""

    def read(self) -> StoreEntry | None:
        """Return the newest known entry without blocking, or None if it has not been read since the last disconnect."""

    def compare_and_set(self, value: bytes, revision: int) -> bool:
        """Write `value` if the store is at `revision`. This blocks for a few seconds at most.

        After True, `read` returns this entry or a later one. False means a conflict or no reply, so the write may
        still have happened.
        """

    def set_heartbeat(self, payload: Callable[[], bytes | None]) -> None:
        """Send `payload()` to all peers now, and then twice a second. None skips a heartbeat."""

    def heartbeats(self) -> Mapping[str, PeerHeartbeat]:
        """Return the last heartbeat from each address."""

    def listening_seconds(self) -> float:
        """Return for how long heartbeats could be received without a break. A disconnect or a freeze resets it to 0."""

    def send(self, address: str, payload: bytes) -> None:
        """Send a small message without blocking. It may be lost."""

    def receive(self) -> list[bytes]:
        """Return the messages that have arrived since the last call."""

    def wait(self, timeout: float) -> None:
        """Block until an entry or a message has arrived since the last call, or for `timeout` seconds."""

    def channel(self, name: str, addresses: Sequence[str], nodes: Sequence[int]) -> Channel:
        """Return a channel between `addresses`, without communicating. `nodes` has the node index of each.

        A name is used only once. Members open the channel at different times, and wait for each other until it is
        aborted. Several channels can be open at once.
        """

    def close(self) -> None:
        """Stop the heartbeats and disconnect."""
