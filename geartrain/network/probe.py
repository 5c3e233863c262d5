"""Measures the link to the server of an elastic job without joining the job. It needs no PyTorch."""

from __future__ import annotations

import os
import secrets
import statistics
import time
from contextlib import closing
from dataclasses import dataclass

from geartrain.common.errors import RunError
from geartrain.network.channel import Channel
from geartrain.network.client import Client
from geartrain.network.invite import Invite

_NUM_PINGS = 7
_FIRST_MESSAGE_BYTES = 2**16
_MAX_MESSAGE_BYTES = 2**24
_MIN_TIMED_SECONDS = 2.0
_TIMEOUT_SECONDS = 30.0


@dataclass(frozen=True)
class ServerLinkMeasurement:
    """The speed of the link between this machine and the server.

    Attributes:
        round_trip: Seconds that a short message takes to the server and back.
        bandwidth: Bytes per second of a long one, which the slower of the upload and the download limits.
    """

    round_trip: float
    bandwidth: float


def probe_server_link(
    invite: Invite, max_bytes: int = _MAX_MESSAGE_BYTES, min_seconds: float = _MIN_TIMED_SECONDS
) -> ServerLinkMeasurement:
    """Send messages to the server and back, as a node without a direct link sends tensors.

    Their size doubles until one has `max_bytes`, or takes `min_seconds`.

    Raises:
        RunError: If a message does not arrive intact. The error assumes that the server has accepted the invite.
    """
    addresses = [secrets.token_hex(8), secrets.token_hex(8)]
    with (
        closing(Client(invite, addresses[0], "worker", has_direct_links=False)) as first,
        closing(Client(invite, addresses[1], "worker", has_direct_links=False)) as second,
        closing(first.channel("link probe", addresses)) as sender,
        closing(second.channel("link probe", addresses)) as receiver,
    ):
        _time_message(sender, receiver, _FIRST_MESSAGE_BYTES)  # waits for the connections to open
        round_trip = statistics.median(_time_message(sender, receiver, 1) for _ in range(_NUM_PINGS))

        size = _FIRST_MESSAGE_BYTES
        seconds = _time_message(sender, receiver, size)
        while seconds < min_seconds and size < max_bytes:
            size *= 2
            seconds = _time_message(sender, receiver, size)
    return ServerLinkMeasurement(round_trip, size / seconds)


def _time_message(sender: Channel, receiver: Channel, size: int) -> float:
    """Return the seconds until `size` random bytes have arrived."""
    data = os.urandom(size)
    incoming = receiver.receive(sender.rank, 0, size, exact=True)
    begin = time.perf_counter()
    sender.send(receiver.rank, 0, data)
    try:
        received = incoming.result(_TIMEOUT_SECONDS)
    except TimeoutError:
        raise RunError(
            f"the server answered, but did not relay {size} bytes within {_TIMEOUT_SECONDS:g} s\n"
            "  check the MTU of your VPN, and any proxy in front of the server"
        ) from None
    seconds = time.perf_counter() - begin
    if bytes(received) != data:
        raise RunError(f"a message of {size} bytes came back from the server with other contents")
    return seconds
