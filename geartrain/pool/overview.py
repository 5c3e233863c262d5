"""The result of `geartrain status`: the running job, the pool's machines and its recent jobs."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields
from typing import Any

from rich.table import Table

from geartrain import __version__
from geartrain.common.result import DisplayItem, Paragraph
from geartrain.common.table_format import build_table
from geartrain.common.units import format_bandwidth
from geartrain.elastic.heartbeat import SILENCE_SECONDS, ParsedHeartbeat
from geartrain.elastic.presence import MachineDescription, MachineReport
from geartrain.elastic.status import JobStatus, NodePhase, format_rough_time
from geartrain.network.routes import RouteReport
from geartrain.pool.history import RecentJob
from geartrain.pool.roster import PoolSummary, Sighting

_SHOWN_JOBS = 5


@dataclass(frozen=True, kw_only=True)
class MachineStatus:
    """One machine of a pool. What is unknown is None.

    Attributes:
        state: That of its node in the running job, or else of its `geartrain join`. "server" if it only serves.
        device, memory: What it would train on, and the bytes of that device.
        address: Its own IP address towards the server.
        route: In a job, how its tensors reach other machines: "direct", "relay" or "mixed". Otherwise "local" on the
            server's machine, and "to server" on others.
        link_speed: Bytes per second on that route: of its recent tensors, or of a short test when it joined.
        seconds_since_seen: 0 while it is online.
        error: Why its node has last failed in the current or last job, also if it has started again.
    """

    name: str
    state: str
    is_this_machine: bool = False
    device: str | None = None
    memory: int | None = None
    version: str | None = None
    address: str | None = None
    route: str | None = None
    link_speed: float | None = None
    seconds_since_seen: float | None = None
    error: str | None = None


@dataclass(frozen=True, kw_only=True, repr=False)
class PoolStatus(JobStatus):
    """A `JobStatus`, with the pool in which the job runs.

    Attributes:
        machines: This machine, and then the others by name.
        recent_jobs: The newest first.
    """

    machines: tuple[MachineStatus, ...] = ()
    recent_jobs: tuple[RecentJob, ...] = ()

    def as_json(self) -> dict[str, Any]:
        """Return what `geartrain status --json` prints."""
        jobs = [{**job.model_dump(), "outcome": job.outcome} for job in self.recent_jobs]
        return {**super().as_json(), "recent_jobs": jobs}

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the job, the machines with their errors, and the recent jobs."""
        yield from super().display_items(details)
        yield Paragraph("")
        yield self.machine_table()
        for machine in self.machines:
            if machine.error is not None:
                yield Paragraph("")
                when = "" if machine.state == "failed" else " earlier"
                yield Paragraph(f"{machine.name} failed{when}: {machine.error}", "red")
                yield Paragraph(f"  `geartrain logs {machine.name}` shows its output", "dim")
        if self.recent_jobs:
            yield Paragraph("")
            yield self.job_table()

    def machine_table(self) -> Table:
        """Return a row for each machine, without the columns that none has."""
        rows = [_machine_row(machine) for machine in self.machines]
        return build_table({header: [row[header] or "-" for row in rows] for header in (rows[0] if rows else ())}, {})

    def job_table(self) -> Table:
        """Return a row for each of the latest jobs."""
        table = Table("recent job", "on", "ended", "took", "outcome", "speedup")
        for job in self.recent_jobs[:_SHOWN_JOBS]:
            ended = f"{format_rough_time(max(time.time() - job.end_time, 0))} ago"
            table.add_row(job.name, job.machine, ended, format_rough_time(job.seconds), job.outcome, job.speedup or "-")
        return table


def _machine_row(machine: MachineStatus) -> dict[str, str | None]:
    state = machine.state
    if machine.seconds_since_seen:
        state += f", seen {format_rough_time(machine.seconds_since_seen)} ago"
    elif machine.seconds_since_seen is None and not machine.is_this_machine:
        state += ", never seen"
    return {
        "machine": f"{machine.name} (this)" if machine.is_this_machine else machine.name,
        "state": state,
        "device": machine.device,
        "memory": f"{machine.memory / 2**30:.0f} GiB" if machine.memory else None,
        "version": machine.version,
        "address": machine.address,
        "route": machine.route,
        "link": format_bandwidth(float(f"{machine.link_speed:.2g}")) if machine.link_speed else None,
    }


def describe_pool(
    job: JobStatus,
    reports: Mapping[str, ParsedHeartbeat[MachineReport]],
    summary: PoolSummary,
    own_name: str,
    own_hardware: MachineDescription,
    routes: Mapping[str, RouteReport],
) -> PoolStatus:
    """Combine what the main node, the joined machines, their workers and the server's machine say."""
    sightings = dict(summary.machines)
    states: dict[str, NodePhase] = {name: "offline" for name in sightings if name != summary.server}
    errors = {}
    for name, heartbeat in reports.items():
        report = heartbeat.message
        if heartbeat.age < SILENCE_SECONDS and not (report is not None and report.has_left):
            states[name] = "another version" if report is None else report.state
            errors[name] = None if report is None else report.error or report.last_error
        elif summary.server is not None and name not in sightings:  # it has been revoked
            continue
        sightings[name] = Sighting.of(heartbeat, summary.time)
    own = sightings.get(own_name) or Sighting(time=summary.time, version=__version__, description=own_hardware)
    nodes = {node.name: node for node in job.nodes if node.state not in ("disconnected", "left", "finished")}

    machines = []
    for name in sorted({*sightings, *nodes, own_name}, key=lambda name: (name != own_name, name)):
        state: str = states.get(name, "server" if name == summary.server else "offline")
        node = nodes.get(name)
        if node is not None and state != "failed":
            state = node.state
        sighting = own if name == own_name else sightings.get(name)
        description = MachineDescription() if sighting is None else sighting.description
        seconds_since_seen: float | None = 0.0
        if state == "offline":
            last = sightings.get(name)
            seconds_since_seen = None if last is None else max(summary.time - last.time, 1.0)
        route: str | None = "to server" if description.route == "relay" else description.route
        link_speed = description.link_speed
        if name in routes:
            route, link_speed = routes[name].route, routes[name].rate
        machines.append(
            MachineStatus(
                name=name,
                state=state,
                is_this_machine=name == own_name,
                device=description.device or (None if node is None else node.device),
                memory=description.memory,
                version=None if sighting is None else sighting.version,
                address=description.address,
                route=route,
                link_speed=link_speed,
                seconds_since_seen=seconds_since_seen,
                error=errors.get(name),
            )
        )
    job = job.with_machines(states)
    return PoolStatus(
        **{field.name: getattr(job, field.name) for field in fields(JobStatus)},
        machines=tuple(machines),
        recent_jobs=tuple(reversed(summary.jobs)),
    )
