"""Watches a pool and its job without taking part. It needs no PyTorch."""

from __future__ import annotations

import os
import time
from collections import defaultdict
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

from nats.aio.msg import Msg
from pydantic import ValidationError

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.elastic.heartbeat import (
    DISCOVERY_SECONDS,
    SILENCE_SECONDS,
    describe_version_mismatch,
    is_running,
    parse_heartbeat,
    precedence,
    read_heartbeats,
    read_presences,
    read_records,
)
from geartrain.elastic.presence import MachineReport, NodeState
from geartrain.elastic.protocol import random_id
from geartrain.elastic.status import JobStatus, summarize_job
from geartrain.network.client import Client
from geartrain.network.connection import EventLoopThread, PersistentConnection, subject
from geartrain.network.invite import OWNER, Invite
from geartrain.network.routes import RouteReport
from geartrain.pool.description import describe_hardware
from geartrain.pool.messages import JobOffer
from geartrain.pool.overview import PoolStatus, describe_pool
from geartrain.pool.roster import PoolSummary, read_roster, summarize_pool
from geartrain.pool.server import JobServer, pool_folder

_POLL_SECONDS = 0.02
_UNREACHABLE_SECONDS = 8.0
_TIMEOUT_SECONDS = 30.0


def status(invite: str | os.PathLike[str] | None = None) -> PoolStatus:
    """Return the machines of a pool, the progress of its job, and its recent jobs. This listens for about a second.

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
    own = own_pool_invite()
    return JobObserver(own, pool_folder() if JobServer().serves(own) else None)


def own_pool_invite() -> Invite:
    """Return this machine's invite. Raises a `GeartrainError` if it has none, or its own server is not running."""
    server = JobServer()
    own = server.machine_invite()
    if own is None:
        raise ConfigurationError("this machine is in no pool; create one with `geartrain invite NAME`, or join one")
    if server.serves(own) and not server.is_running:
        raise RunError("the pool's server is not running; `geartrain run` and `geartrain serve` start it")
    return own


class JobObserver:
    """A connection that reconnects until it is closed. It sends no heartbeats, so the nodes do not notice it.

    Args:
        folder: The pool's folder, if its server is on this machine. Otherwise, the server's machine sends its summary.
    """

    def __init__(self, invite: Invite, folder: Path | None = None) -> None:
        self._name = invite.machine_name
        self._folder = folder
        self._hardware = describe_hardware()
        self._summary: PoolSummary | None = None
        self._thread = EventLoopThread("pool's summary")
        self._routes: dict[str, tuple[RouteReport, float]] = {}  # by subject, with the time of arrival
        self._offered = ("", 0.0)  # the name of a launcher's job, with the time of arrival
        subscriptions = {
            subject("*", "node", "*", "route"): self._handle_route,
            subject("*", "job"): self._handle_offer,
        }
        if folder is None:
            subscriptions[subject(OWNER, "pool")] = self._handle_summary
        self._thread.spawn(PersistentConnection(invite, "status", subscriptions, _UNREACHABLE_SECONDS).run())
        self._client = Client(invite, random_id(), "observer")

    def read(self) -> PoolStatus:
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
        self._thread.stop()

    def poll(self) -> PoolStatus | None:
        """Return the current status without waiting, or None while it is unknown. Raises `ConfigurationError`."""
        self._client.check()
        if self._client.listening_seconds() < DISCOVERY_SECONDS:
            return None
        reports = read_heartbeats(self._client, "machine", MachineReport)
        if self._folder is not None:
            self._summary = summarize_pool(self._folder, self._hardware, read_roster(self._folder))
        summary = self._summary or PoolSummary(time=time.time())
        routes = self._machine_routes(summary.server or OWNER)
        job = self._job_status()
        name, arrival = self._offered
        if name and time.monotonic() - arrival < SILENCE_SECONDS:  # a node knows only its model or its task
            job = replace(job, name=name)
        return describe_pool(job, reports, summary, self._name, self._hardware, routes)

    def _handle_offer(self, message: Msg) -> None:
        heartbeat = parse_heartbeat(message.data, JobOffer)
        if heartbeat is not None and heartbeat.message is not None and not heartbeat.message.has_ended:
            self._offered = (heartbeat.message.name, time.monotonic())

    def _handle_route(self, message: Msg) -> None:
        with suppress(ValidationError):
            self._routes = {
                **self._recent_routes(),
                message.subject: (RouteReport.model_validate_json(message.data), time.monotonic()),
            }

    def _recent_routes(self) -> dict[str, tuple[RouteReport, float]]:
        return {name: last for name, last in self._routes.items() if time.monotonic() - last[1] < SILENCE_SECONDS}

    def _machine_routes(self, server: str) -> dict[str, RouteReport]:
        reports = defaultdict(list)
        for name, (report, _) in self._recent_routes().items():
            user = name.split(".")[1]
            reports[server if user == OWNER else user].append(report)
        return {machine: RouteReport.combine(of_workers) for machine, of_workers in reports.items()}

    def _handle_summary(self, message: Msg) -> None:
        heartbeat = parse_heartbeat(message.data, PoolSummary)
        self._summary = None if heartbeat is None else heartbeat.message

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
