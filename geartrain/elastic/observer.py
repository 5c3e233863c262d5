"""Watches an elastic job without taking part in it. It needs no PyTorch."""

from __future__ import annotations

import os
import time
from contextlib import closing

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.elastic.client import Client
from geartrain.elastic.heartbeat import (
    DISCOVERY_SECONDS,
    SILENCE_SECONDS,
    describe_version_mismatch,
    is_running,
    precedence,
    read_presences,
    read_records,
)
from geartrain.elastic.invite import Invite
from geartrain.elastic.presence import NodeState
from geartrain.elastic.protocol import random_id
from geartrain.elastic.status import JobStatus, summarize_job

_POLL_SECONDS = 0.1
_UNREACHABLE_SECONDS = 8.0
_TIMEOUT_SECONDS = 30.0


def status(invite: str | os.PathLike[str]) -> JobStatus:
    """Return the progress and the nodes of the job whose main node is running. This listens for about a second.

    Args:
        invite: The invite from `serve`, or its path.

    Raises:
        ConfigurationError: If the invite is invalid, the server rejects it, or the main node has another version.
        RunError: If the server cannot be reached.
    """
    with closing(JobObserver(Invite.load(invite))) as observer:
        return observer.read()


class JobObserver:
    """A connection that reconnects until it is closed. It sends no heartbeats, so the nodes do not notice it."""

    def __init__(self, invite: Invite) -> None:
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
