"""The format of heartbeats, which are all that nodes tell each other besides tensors.

A heartbeat is a header line and a message, both in JSON. The message may change with every version, but the header
must never change: it lets any two releases name each other's version.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Generic, TypeVar

from pydantic import BaseModel, Field, ValidationError

from geartrain import __version__
from geartrain.common.job_record import JobPhase, JobRecord, Message
from geartrain.elastic.presence import Presence
from geartrain.network.transport import JobTransport, Sender

PROTOCOL_VERSION = 7
"""Increase this when a message, a frame or the state for a joining node changes."""

SILENCE_SECONDS = 5.0
"""A node that is not heard for this long is gone."""

DISCOVERY_SECONDS = 1.0
"""After listening for this long, a node has heard all others that are connected."""

EMPTY_POOL_VARIABLE = "GEARTRAIN_EMPTY_POOL_FILE"
"""The internal environment variable with a file that exists while `geartrain run` knows that nobody else is there."""

MessageT = TypeVar("MessageT", bound=Message)


class Header(BaseModel, frozen=True):
    """The first line of a heartbeat. Unknown fields are ignored."""

    release: str = Field(max_length=256)
    protocol: int
    node: str = Field(max_length=256)

    @property
    def version(self) -> str:
        """Nodes must agree on the release too, because another one may compute other updates."""
        return f"geartrain {self.release} (protocol {self.protocol})"


@dataclass(frozen=True)
class ParsedHeartbeat(Generic[MessageT]):
    """The last heartbeat of a peer.

    Attributes:
        message: None if the peer has another version.
        age: The seconds since it arrived.
    """

    header: Header
    message: MessageT | None
    age: float


def own_header(node_name: str) -> Header:
    """Return the header of this installation."""
    return Header(release=__version__, protocol=PROTOCOL_VERSION, node=node_name)


def encode_heartbeat(node_name: str, message: Message) -> bytes:
    """Return the payload that `read_records` or `read_presences` reads."""
    return own_header(node_name).model_dump_json().encode() + b"\n" + message.encode()


def describe_version_mismatch(header: Header) -> str:
    """Return why this node cannot work with the sender of `header`, with both versions."""
    return f"{header.node} has {header.version}, but this node has {own_header('').version}"


def read_records(transport: JobTransport) -> dict[str, ParsedHeartbeat[JobRecord]]:
    """Return the last heartbeat of each main node, by its address."""
    return read_heartbeats(transport, "main", JobRecord)


def read_presences(transport: JobTransport) -> dict[str, ParsedHeartbeat[Presence]]:
    """Return the last heartbeat of each other node, by the address of the worker that sent it."""
    return read_heartbeats(transport, "node", Presence)


def is_running(heartbeat: ParsedHeartbeat[JobRecord]) -> bool:
    """Return whether a main node is alive, and its job has not ended. With another version, it may have."""
    has_ended = heartbeat.message is not None and heartbeat.message.has_ended
    return heartbeat.age < SILENCE_SECONDS and not has_ended


def precedence(record: JobRecord) -> tuple[bool, float, str]:
    """Order the main nodes on one server. Only the first one may use it."""
    return record.phase is JobPhase.STARTING, record.start_time, record.main_id


def read_heartbeats(
    transport: JobTransport, sender: Sender, kind: type[MessageT]
) -> dict[str, ParsedHeartbeat[MessageT]]:
    """Return the last heartbeat of each sender of one kind, by its address."""
    heartbeats = {}
    for address, received in transport.heartbeats(sender).items():
        heartbeat = parse_heartbeat(received.payload, kind, received.age)
        if heartbeat is not None:
            heartbeats[address] = heartbeat
    return heartbeats


def parse_heartbeat(payload: bytes, kind: type[MessageT], age: float = 0.0) -> ParsedHeartbeat[MessageT] | None:
    """Invert `encode_heartbeat`. Return None if `payload` is no heartbeat of any version."""
    header, message = _parse(payload, kind)
    if header is None:
        return None
    return ParsedHeartbeat(header, message if isinstance(message, kind) else None, age)


@lru_cache(maxsize=256)
def _parse(payload: bytes, kind: type[Message]) -> tuple[Header | None, Message | None]:
    first_line, _, rest = payload.partition(b"\n")
    try:
        header = Header.model_validate_json(first_line)
    except ValidationError:
        return None, None
    if header.release != __version__ or header.protocol != PROTOCOL_VERSION:
        return header, None
    try:
        return header, kind.model_validate_json(rest)
    except ValidationError:  # such as from another commit with the same version
        return header, None
