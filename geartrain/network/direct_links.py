"""Decides with whom a worker has a direct link, and for how long.

Workers that share a channel greet each other through the server, every second. The server has authenticated the invite
that sends a greeting, so the key in it is that invite's. A worker listens for a peer only after its greeting, and
closes the link when the greetings stop. That is how a revocation reaches links.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address, IPv6Address, ip_address

import zmq
from pydantic import Field
from zmq.utils import z85

from geartrain.common.job_record import Message
from geartrain.network.channel import TICK_SECONDS, Transfers
from geartrain.network.chunks import NUM_LANES, frame_sender
from geartrain.network.connection import PersistentConnection
from geartrain.network.interfaces import LOOPBACK, own_ip_addresses
from geartrain.network.invite import MAX_HOSTS, is_loopback
from geartrain.network.link import PORTS, DirectLink, LinkContext, LinkEvents

logger = logging.getLogger(__name__)

DIRECT_LINKS_VARIABLE = "GEARTRAIN_DIRECT_LINKS"
"""The environment variable whose value 0 keeps a worker from listening and dialing."""

_GREETING_SECONDS = 1.0
_LEASE_SECONDS = 5.0
_UNUSED_SECONDS = 60.0
_MAX_PAUSE_SECONDS = 60.0  # between two links, if they keep failing
_BULK_CONNECTIONS = 24  # for all peers together, since each takes a file descriptor


def are_direct_links_enabled() -> bool:
    """Return whether the workers of this process may have direct links."""
    return os.environ.get(DIRECT_LINKS_VARIABLE) != "0" and zmq.has("curve")


class LinkOffer(Message):
    """Where a worker listens for one peer, and how many connections it can afford."""

    hosts: tuple[IPv4Address | IPv6Address, ...] = Field(max_length=MAX_HOSTS)
    port: int | None = Field(ge=PORTS.start, lt=PORTS.stop)
    num_connections: int = Field(ge=2, le=NUM_LANES)


class Greeting(Message):
    """What a worker tells a peer through the server.

    Attributes:
        key: Its public key, in hexadecimal digits. It is new for each worker.
        is_at_server: Whether it reaches the server on loopback.
        generation: Counts the links between the two. Either side raises it to replace the link.
        offer: Present once it admits the peer's key.
    """

    key: str = Field(pattern="^[0-9a-f]{64}$")
    is_at_server: bool
    generation: int = Field(ge=0)
    offer: LinkOffer | None = None


@dataclass
class _LinkedPeer:
    """A worker with which this one shares a channel. The times are those of `DirectLinks._now`.

    Attributes:
        own_offer, greeting: What this side has said about `link`, and the peer.
        pause: The seconds to wait after the next failure.
    """

    used_at: float
    greeted_at: float = 0.0
    heard_at: float = 0.0
    resumes_at: float = 0.0
    pause: float = 1.0
    generation: int = 0
    link: DirectLink | None = None
    own_offer: LinkOffer | None = None
    greeting: Greeting | None = None


class DirectLinks:
    """The direct links of one worker. Only the thread of its transfers may call the methods.

    Args:
        connection: The one on which greetings travel.
        greet: Sends a greeting to the peer with a `wire_id`.
    """

    def __init__(
        self, transfers: Transfers, connection: PersistentConnection, greet: Callable[[bytes, Greeting], None]
    ) -> None:
        self._transfers = transfers
        self._connection = connection
        self._send_greeting = greet
        self._keys = zmq.curve_keypair()
        self._context: LinkContext | None = None
        self._peers: dict[bytes, _LinkedPeer] = {}
        self._now = 0.0  # counted in ticks, since this process may be frozen

    def link_to(self, worker: bytes) -> DirectLink | None:
        """Return the link to a worker, if it is open."""
        peer = self._peers.get(worker)
        return peer.link if peer is not None and peer.link is not None and peer.link.is_open else None

    def meet(self, worker: bytes) -> None:
        """Try to have a link to `worker` from now on, provided that it shares a channel with this one."""
        if worker not in self._peers and worker in self._transfers.peers():
            self._peers[worker] = _LinkedPeer(used_at=self._now)
            self._greet(worker)

    def handle_greeting(self, worker: bytes, greeting: Greeting) -> None:
        """Process a greeting that is known to be from `worker`."""
        self.meet(worker)
        if worker not in self._peers:
            return
        peer = self._peers[worker]
        peer.heard_at = self._now
        if greeting.generation < peer.generation:
            return
        if greeting.generation > peer.generation:
            self._close_link(worker, greeting.generation)
        elif peer.greeting is not None and _contradicts(greeting, peer.greeting):  # the peer had forgotten this worker
            self._close_link(worker, peer.generation + 1)
            return
        try:
            if peer.link is None and self._now >= peer.resumes_at:
                self._listen(worker, greeting)
            if peer.link is not None:
                self._dial_if_offered(peer, greeting)
        except zmq.ZMQBaseError as error:
            self._give_up(worker, str(error))

    def tick(self) -> None:
        """Greet the peers, and close the links that have failed or expired. Call it every `TICK_SECONDS`."""
        self._now += TICK_SECONDS
        members = self._transfers.peers()
        for worker, peer in list(self._peers.items()):
            if worker in members:
                peer.used_at = self._now
            if self._now - peer.used_at > _UNUSED_SECONDS:
                self._close_link(worker, peer.generation)
                del self._peers[worker]
                continue
            if peer.link is not None:
                peer.link.tick()
                if self._now - peer.heard_at > _LEASE_SECONDS:
                    self._give_up(worker, "the peer is no longer heard through the server")
                elif peer.link.has_failed:
                    self._give_up(worker, "the peer does not answer on it")
            if self._now - peer.greeted_at >= _GREETING_SECONDS:
                self._greet(worker)

    def close(self) -> None:
        """Deliver what is queued, if that is quick, and close all links."""
        for peer in self._peers.values():
            if peer.link is not None:
                peer.link.close(lingers=True)
                peer.link = None
        if self._context is not None:
            self._context.close()

    def _own_host(self) -> str | None:
        connection = self._connection.current
        return connection.own_host if connection is not None and connection.is_connected else None

    def _greet(self, worker: bytes) -> None:
        host = self._own_host()
        if host is not None:
            peer = self._peers[worker]
            peer.greeted_at = self._now
            key = z85.decode(self._keys[0]).hex()
            greeting = Greeting(key=key, is_at_server=is_loopback(host), generation=peer.generation)
            self._send_greeting(worker, greeting.replace(offer=peer.own_offer))

    def _listen(self, worker: bytes, greeting: Greeting) -> None:
        host = self._own_host()
        if host is None:
            return
        is_local = greeting.is_at_server and is_loopback(host)
        hosts = [LOOPBACK] if is_local else own_ip_addresses()[:MAX_HOSTS]
        self._context = self._context or LinkContext(*self._keys)
        events = LinkEvents(on_open=partial(self._on_open, worker), on_frame=partial(self._on_frame, worker))
        key = z85.encode(bytes.fromhex(greeting.key))
        peer = self._peers[worker]
        peer.link = DirectLink(
            self._context, key, LOOPBACK if is_local else "*", events, is_leader=self._transfers.id < worker
        )
        peer.greeting = greeting.replace(offer=None)
        num_bulk = min(NUM_LANES - 1, max(1, _BULK_CONNECTIONS // max(1, len(self._transfers.peers()))))
        addresses = tuple(ip_address(host.strip("[]")) for host in hosts)
        peer.own_offer = LinkOffer(hosts=addresses, port=peer.link.port, num_connections=1 + num_bulk)
        self._greet(worker)

    def _dial_if_offered(self, peer: _LinkedPeer, greeting: Greeting) -> None:
        assert peer.link is not None and peer.own_offer is not None and peer.greeting is not None
        offer = greeting.offer
        if offer is None or peer.greeting.offer is not None:
            return
        peer.greeting = greeting
        is_local = any(host.is_loopback for host in peer.own_offer.hosts)
        hosts = [LOOPBACK] if is_local else [_as_host(host) for host in dict.fromkeys(offer.hosts) if _is_remote(host)]
        addresses = [] if offer.port is None else [f"{host}:{offer.port}" for host in hosts]
        peer.link.dial(addresses, min(offer.num_connections, peer.own_offer.num_connections))

    def _on_open(self, worker: bytes) -> None:
        logger.debug("Opened a direct link to %s", worker.hex())
        self._transfers.change_route(worker, is_direct=True)

    def _on_frame(self, worker: bytes, header: bytes, payload: memoryview) -> None:
        if frame_sender(header) == worker:
            self._transfers.handle(header, payload)

    def _give_up(self, worker: bytes, reason: str) -> None:
        logger.debug("No direct link to %s: %s", worker.hex(), reason)
        peer = self._peers[worker]
        if peer.link is not None and peer.link.seconds > _MAX_PAUSE_SECONDS:
            peer.pause = _LinkedPeer.pause
        peer.resumes_at = self._now + peer.pause
        peer.pause = min(2 * peer.pause, _MAX_PAUSE_SECONDS)
        self._close_link(worker, peer.generation + 1)
        self._greet(worker)

    def _close_link(self, worker: bytes, next_generation: int) -> None:
        peer = self._peers[worker]
        link = peer.link
        peer.link = peer.own_offer = peer.greeting = None
        peer.generation = next_generation
        if link is not None:
            link.close()
            if link.is_open:
                self._transfers.change_route(worker, is_direct=False)


def _contradicts(greeting: Greeting, earlier: Greeting) -> bool:
    return greeting.key != earlier.key or earlier.offer not in (None, greeting.offer)


def _is_remote(host: IPv4Address | IPv6Address) -> bool:
    """Return whether an address can be another machine's, and needs no interface."""
    if isinstance(host, IPv6Address) and (host.scope_id or host.ipv4_mapped):
        return False
    return not (host.is_loopback or host.is_link_local or host.is_multicast or host.is_unspecified)


def _as_host(host: IPv4Address | IPv6Address) -> str:
    return f"[{host}]" if host.version == 6 else str(host)
