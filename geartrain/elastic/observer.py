"""Watches an elastic job without taking part in it. It needs no PyTorch."""

from __future__ import annotations

import os
import time
from contextlib import closing

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.common.job_record import Member
from geartrain.elastic.client import Client
from geartrain.elastic.invite import Invite
from geartrain.elastic.presence import Peers
from geartrain.elastic.protocol import parse_record, random_id
from geartrain.elastic.status import JobStatus, summarize_job

_POLL_SECONDS = 0.1
_UNREACHABLE_SECONDS = 8.0
_TIMEOUT_SECONDS = 30.0


def status(invite: str | os.PathLike[str]) -> JobStatus:
    """Return the progress and the nodes of an elastic job. This listens for heartbeats for one to five seconds.

    Args:
        invite: The invite from `serve`, or its path.

    Raises:
        ConfigurationError: If the invite is invalid, or the server rejects it.
        RunError: If the server cannot be reached.
    """
    with closing(JobObserver(Invite.load(invite))) as observer:
        return observer.read()


class JobObserver:
    """A connection that reconnects until it is closed. It sends no heartbeats, so the nodes do not notice it."""

    def __init__(self, invite: Invite) -> None:
        observer = Member(id=random_id(), name="status")
        self._min_nodes = invite.min_nodes
        self._client = Client(invite, observer.id)
        self._peers = Peers(self._client, observer)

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
        """Return the current status without waiting, or None while it is unknown.

        Raises:
            ConfigurationError: If the server rejects the invite, or the job's record is invalid.
        """
        entry = self._client.read()
        if entry is None or not self._peers.has_discovered_all():
            return None
        record = parse_record(entry.value)
        if record is None and entry.value:
            raise ConfigurationError("the job's record is invalid\n  install the nodes' version of geartrain here")
        alive = self._peers.alive()
        if record is not None and not record.is_finished:
            unheard = tuple(member for member in record.members if member.id not in alive)
            if len(self._peers.failed(unheard)) < len(unheard):  # it is too early to call them disconnected
                return None
        return summarize_job(record, alive, self._min_nodes, time.time())
