"""Finds a pool's server on the local network with mDNS, after its addresses have changed.

The record's name is a hash of the pool's certificate, so it names neither a machine nor a user. Anyone can forge an
answer, so an address from here is only a guess, which `connect` checks against the pinned certificate.
"""

from __future__ import annotations

import hashlib
import ipaddress
import logging
import math
import os
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from geartrain.network.invite import MAX_HOSTS, Invite, is_loopback, split_address

logger = logging.getLogger(__name__)

DISCOVERY_VARIABLE = "GEARTRAIN_DISCOVERY"
"""The environment variable whose value 0 switches mDNS off."""

_SERVICE_TYPE = "_geartrain._tcp.local."
_ANSWER_SECONDS = 3.0
_REPEAT_SECONDS = 8.0


def is_discovery_enabled() -> bool:
    """Return whether this machine may send mDNS packets."""
    return os.environ.get(DISCOVERY_VARIABLE) != "0"


class ServerFinder:
    """The addresses at which an invite's server may be. The threads of a process share one.

    Attributes:
        last_working: The address of the latest connection.
    """

    def __init__(self, invite: Invite) -> None:
        self.last_working: str | None = None
        self._invite = invite
        self._found: Sequence[str] = ()
        self._next_search = -math.inf
        self._search: threading.Thread | None = None

    def candidates(self) -> list[str]:
        """Return the addresses to try, the most promising first."""
        addresses = [self.last_working, *self._found, *self._invite.addresses]
        return [address for address in dict.fromkeys(addresses) if address is not None]

    def search(self) -> None:
        """Ask the local network in the background, unless that was done just now. Answers go to `candidates`."""
        host, _ = split_address(self._invite.address)
        if is_discovery_enabled() and not is_loopback(host) and time.monotonic() >= self._next_search:
            self._next_search = time.monotonic() + _REPEAT_SECONDS
            self._search = threading.Thread(target=self._ask, name="mDNS", daemon=True)
            self._search.start()

    @property
    def is_searching(self) -> bool:
        """Whether `candidates` may still grow."""
        return self._search is not None and self._search.is_alive()

    def _ask(self) -> None:
        import zeroconf

        name = f"{_record_label(self._invite.fingerprint)}.{_SERVICE_TYPE}"
        try:
            with zeroconf.Zeroconf() as mdns:
                record = mdns.get_service_info(_SERVICE_TYPE, name, timeout=round(1000 * _ANSWER_SECONDS))
                hosts = record.parsed_addresses(zeroconf.IPVersion.V4Only) if record and record.port else []
                self._found = [
                    f"{host}:{record.port}" for host in hosts[:MAX_HOSTS] if record and not is_loopback(host)
                ]
        except (OSError, RuntimeError, zeroconf.Error) as error:  # as without any network
            logger.debug("Cannot use mDNS: %s", error)


@contextmanager
def advertised(fingerprint: str, hosts: Sequence[str], port: int) -> Iterator[None]:
    """Answer `ServerFinder` during the block, on the interfaces with these IPv4 addresses. Raises `OSError`."""
    import zeroconf

    label = _record_label(fingerprint)
    record = zeroconf.ServiceInfo(
        _SERVICE_TYPE,
        f"{label}.{_SERVICE_TYPE}",
        port=port,
        addresses=[ipaddress.ip_address(host).packed for host in hosts],
        server=f"{label}.local.",
    )
    with zeroconf.Zeroconf(interfaces=list(hosts)) as mdns:
        try:
            mdns.register_service(record, cooperating_responders=True)  # or anyone could block the name by claiming it
        except zeroconf.Error as error:
            raise OSError(f"cannot advertise the pool: {error!r}") from error
        yield


def _record_label(fingerprint: str) -> str:
    return hashlib.sha256(f"geartrain mDNS {fingerprint}".encode()).hexdigest()[:24]
