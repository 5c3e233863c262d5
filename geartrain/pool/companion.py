"""The process beside a pool's `nats-server`, which does what a relay cannot: it advertises the pool with mDNS.

`ServerProcess` starts it as `python -m geartrain.pool.companion POOL_FOLDER SERVER_PID`. Jobs do not depend on it.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from geartrain.network.discovery import advertised, is_discovery_enabled
from geartrain.network.invite import split_address
from geartrain.pool.addresses import ALL_INTERFACES, own_ip_addresses
from geartrain.pool.server import JobServer
from geartrain.pool.server_process import ServerProcess, is_alive

logger = logging.getLogger(__name__)

_POLL_SECONDS = 1.0


def accompany(folder: Path, server_pid: int) -> None:
    """Return when the server has ended."""
    running = ServerProcess(folder / "server").running()
    invite = JobServer(folder).machine_invite()
    if running is None or running.pid != server_pid or invite is None:
        return
    interface, port = split_address(running.listen_address)
    if interface == ALL_INTERFACES and is_discovery_enabled():
        _advertise(invite.fingerprint, port, lambda: is_alive(running))


def _advertise(fingerprint: str, port: int, is_serving: Callable[[], bool]) -> None:
    """Keep the record equal to this machine's addresses."""
    current: list[str] = []
    with ExitStack() as record:
        while is_serving():
            hosts = [host for host in own_ip_addresses() if not host.startswith("[")]
            if hosts != current:
                record.close()
                current = hosts
                try:
                    if hosts:
                        record.enter_context(advertised(fingerprint, hosts, port))
                except OSError as error:
                    logger.warning("Cannot advertise %s: %s", hosts, error)
            time.sleep(_POLL_SECONDS)


if __name__ == "__main__":
    accompany(Path(sys.argv[1]), int(sys.argv[2]))
