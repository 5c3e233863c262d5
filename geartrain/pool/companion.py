"""The process beside a pool's `nats-server`, which does what a relay cannot. Jobs do not depend on it.

It advertises the pool with mDNS, remembers the machines and the recent jobs, and tells `geartrain status` on other
machines about them. `ServerProcess` starts it as `python -m geartrain.pool.companion POOL_FOLDER SERVER_PID`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from nats.aio.msg import Msg

from geartrain.common.errors import GeartrainError
from geartrain.elastic.heartbeat import encode_heartbeat, parse_heartbeat
from geartrain.elastic.presence import MachineReport
from geartrain.network.connection import EventLoopThread, PersistentConnection, subject
from geartrain.network.discovery import advertised, is_discovery_enabled
from geartrain.network.interfaces import own_ip_addresses
from geartrain.network.invite import OWNER, Invite, split_address
from geartrain.pool.addresses import ALL_INTERFACES
from geartrain.pool.description import describe_hardware
from geartrain.pool.history import RecentJob, add_to_history
from geartrain.pool.roster import Sighting, read_roster, summarize_pool, write_roster
from geartrain.pool.server import JobServer
from geartrain.pool.server_process import ServerProcess, is_alive

logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.5
_PATIENCE_SECONDS = 15.0
_QUIET_SECONDS = 1.0  # after which a machine's last sighting is stored
_SAVE_SECONDS = 60.0  # for the machines that stay online


def accompany(folder: Path, server_pid: int) -> None:
    """Return when the server has ended."""
    running = ServerProcess(folder / "server").running()
    invite = None if running is None else JobServer(folder).machine_invite()
    if running is None or running.pid != server_pid or invite is None:
        return
    is_serving = partial(is_alive, running)
    interface, port = split_address(running.listen_address)
    thread = EventLoopThread("records")
    thread.spawn(RecordKeeper(folder, invite).run(is_serving))
    if interface == ALL_INTERFACES and is_discovery_enabled():
        try:
            _advertise(invite.fingerprint, port, is_serving)
        except Exception:  # nothing would start this process again, and the machines would be forgotten
            logger.exception("The pool is no longer advertised")
    while is_serving():
        time.sleep(_POLL_SECONDS)
    thread.stop()
    if thread.failure is not None:
        raise thread.failure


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
            time.sleep(2 * _POLL_SECONDS)


class RecordKeeper:
    """Stores what machines and launchers report, and publishes the `PoolSummary`."""

    def __init__(self, folder: Path, invite: Invite) -> None:
        self._folder = folder
        self._hardware = describe_hardware()
        self._heard: dict[str, Sighting] = {}
        subscriptions = {subject("*", "machine", "*"): self._handle_report, subject("*", "history"): self._handle_job}
        self._connection = PersistentConnection(invite, "companion", subscriptions, _PATIENCE_SECONDS)

    async def run(self, is_serving: Callable[[], bool]) -> None:
        """Work until the server has ended."""
        connection = asyncio.create_task(self._connection.run())
        while is_serving():
            with suppress(GeartrainError, OSError):  # `status` on this machine reports an unreadable file
                await self._update()
            await asyncio.sleep(_POLL_SECONDS)
        connection.cancel()

    async def _update(self) -> None:
        stored = read_roster(self._folder)
        summary = summarize_pool(self._folder, self._hardware, stored | self._heard)
        await self._connection.publish(subject(OWNER, "pool"), encode_heartbeat(summary.server or OWNER, summary))
        self._heard = {name: sighting for name, sighting in self._heard.items() if name in summary.machines}
        if any(_is_worth_storing(sighting, stored.get(name)) for name, sighting in self._heard.items()):
            write_roster(self._folder, {name: last for name, last in summary.machines.items() if last is not None})

    def _handle_report(self, message: Msg) -> None:
        _, user, _, name = message.subject.split(".")
        heartbeat = parse_heartbeat(message.data, MachineReport)
        if heartbeat is not None and user == name:
            self._heard[name] = Sighting.of(heartbeat, time.time())

    def _handle_job(self, message: Msg) -> None:
        heartbeat = parse_heartbeat(message.data, RecentJob)
        if heartbeat is not None and heartbeat.message is not None:
            add_to_history(self._folder, heartbeat.message)


def _is_worth_storing(sighting: Sighting, stored: Sighting | None) -> bool:
    unsaved_seconds = math.inf if stored is None else sighting.time - stored.time
    return unsaved_seconds > (0 if time.time() - sighting.time > _QUIET_SECONDS else _SAVE_SECONDS)


if __name__ == "__main__":
    accompany(Path(sys.argv[1]), int(sys.argv[2]))
