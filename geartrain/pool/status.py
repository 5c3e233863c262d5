"""Watches an elastic job without taking part in it. It needs no PyTorch."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import closing

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.elastic.heartbeat import (
    DISCOVERY_SECONDS,
    SILENCE_SECONDS,
    describe_version_mismatch,
    is_running,
    precedence,
    read_heartbeats,
    read_presences,
    read_records,
)
from geartrain.elastic.presence import MachineReport, NodeState
from geartrain.elastic.protocol import random_id
from geartrain.elastic.status import JobStatus, NodePhase, summarize_job
from geartrain.network.client import Client
from geartrain.network.invite import Invite
from geartrain.pool.server import JobServer

_POLL_SECONDS = 0.1
_UNREACHABLE_SECONDS = 8.0
_TIMEOUT_SECONDS = 30.0


def status(invite: str | os.PathLike[str] | None = None) -> JobStatus:
    """Return the machines of a pool, and the progress of its running job. This listens for about a second.

    Args:
        invite: An invite to the pool, or its path. By default, that of this machine.

    Raises:
        ConfigurationError: If the invite is invalid, the server rejects it, or the main node has another version.
        RunError: If the server cannot be reached.
    """
    with closing(observe(invite)) as observer:
        return observer.read()


def observe(invite: str | os.PathLike[str] | None) -> JobObserver:
    """Return an observer for the argument of `status`."""
    if invite is not None:
        return JobObserver(Invite.load(invite))
    server = JobServer()
    own = server.machine_invite()
    if own is None:
        raise ConfigurationError(
            "this machine is in no pool; create one with `geartrain invite NAME`, or give an invite"
        )
    if not server.serves(own):
        return JobObserver(own)
    if not server.is_running:
        raise RunError("the pool's server is not running; `geartrain run` and `geartrain serve` start it")
    return JobObserver(own, server.invited_names())


class JobObserver:
    """A connection that reconnects until it is closed. It sends no heartbeats, so the nodes do not notice it.

    Args:
        invited: The machines to list even if they are offline.
    """

    def __init__(self, invite: Invite, invited: Sequence[str] = ()) -> None:
        self._invited = invited
        self._client = Client(invite, random_id(), "observer")

    def read(self) -> JobStatus:
        """Return the current status. It raises the same errors as `status`."""
        begin = time.monotonic()
        while (current := self.poll()) is None:
            problem = self._client.error
            limit = _TIMEOUT_SECONDS if problem is None else _UNREACHABLE_SECONDS
            if time.monotonic() - begin > limit:
                raise RunError(
                    f"{problem or 'the server does not answer'}\n"
                    "  check that `geartrain serve` is running, and that no firewall blocks its port"
                )
            time.sleep(_POLL_SECONDS)
        return current

    def close(self) -> None:
        """Disconnect."""
        self._client.close()

    def poll(self) -> JobStatus | None:
        """Return the current status without waiting, or None while it is unknown. Raises `ConfigurationError`."""
        self._client.check()
        if self._client.listening_seconds() < DISCOVERY_SECONDS:
            return None
        machines: dict[str, NodePhase] = dict.fromkeys(self._invited, "offline")
        for name, heartbeat in read_heartbeats(self._client, "machine", MachineReport).items():
            report = heartbeat.message
            if report is None:
                machines[name] = "another version"
            elif heartbeat.age < SILENCE_SECONDS and not report.has_left:
                machines[name] = report.state
        return self._job_status().with_machines(machines)

    def _job_status(self) -> JobStatus:
        alive = {}
        for heartbeat in read_presences(self._client).values():
            presence = heartbeat.message
            if presence is not None and presence.state is not NodeState.LEFT and heartbeat.age < SILENCE_SECONDS:
                alive[presence.node.id] = presence

        heartbeats = sorted(read_records(self._client).values(), key=lambda heartbeat: heartbeat.age)
        running = [heartbeat for heartbeat in heartbeats if is_running(heartbeat)]
        records = [heartbeat.message for heartbeat in running if heartbeat.message is not None]
        if records:
            return summarize_job(min(records, key=precedence), alive, time.time())
        if running:
            mismatch = describe_version_mismatch(running[0].header)
            raise ConfigurationError("the main node {}\n  install the same version here", mismatch)
        last_record = heartbeats[0].message if heartbeats else None
        return summarize_job(last_record, alive, time.time(), is_main_running=False)
