"""What the server's machine remembers of the pool's machines, also of those that are offline."""

from __future__ import annotations

import time
from pathlib import Path

from pydantic import BaseModel, Field, FiniteFloat

from geartrain import __version__
from geartrain.common.job_record import Message
from geartrain.common.output_files import write_private_file
from geartrain.common.stored_formats import POOL
from geartrain.elastic.heartbeat import ParsedHeartbeat
from geartrain.elastic.presence import MachineDescription, MachineReport
from geartrain.pool.history import RecentJob, read_history
from geartrain.pool.server import JobServer


class Sighting(Message):
    """A machine when it was last heard, at the Unix time `time`."""

    time: FiniteFloat
    version: str
    description: MachineDescription = MachineDescription()

    @classmethod
    def of(cls, heartbeat: ParsedHeartbeat[MachineReport], now: float) -> Sighting:
        """Return what a heartbeat of any version tells."""
        description = MachineDescription() if heartbeat.message is None else heartbeat.message.description
        return cls(time=now - heartbeat.age, version=heartbeat.header.release, description=description)


class RosterFile(BaseModel):
    """The content of the file."""

    machines: dict[str, Sighting]


class PoolSummary(Message):
    """What the server's machine knows at its Unix time `time`. Its companion process tells the other machines.

    Attributes:
        machines: That machine, named `server`, and each invited one. None stands for one that has never joined.
    """

    time: FiniteFloat
    server: str | None = None
    machines: dict[str, Sighting | None] = Field(default_factory=dict)
    jobs: tuple[RecentJob, ...] = ()


def read_roster(folder: Path) -> dict[str, Sighting]:
    """Return the sightings in a pool's folder. Raises `ConfigurationError`."""
    path = folder / "server" / "machines.json"
    remedy = "delete it; it only says when each machine was last seen"
    return POOL.read(path, RosterFile, remedy=remedy).machines if path.exists() else {}


def write_roster(folder: Path, sightings: dict[str, Sighting]) -> None:
    """Replace the sightings in a pool's folder."""
    write_private_file(folder / "server" / "machines.json", POOL.dump(RosterFile(machines=sightings)))


def summarize_pool(folder: Path, hardware: MachineDescription, sightings: dict[str, Sighting]) -> PoolSummary:
    """Return the summary of the pool whose server is in `folder`."""
    server = JobServer(folder)
    invite = server.invite
    now = time.time()
    description = hardware.replace(address=server.current_host(), route="local")
    own = Sighting(time=now, version=__version__, description=description)
    machines = {name: sightings.get(name) for name in server.invited_names()} | {invite.machine_name: own}
    return PoolSummary(time=now, server=invite.machine_name, machines=machines, jobs=tuple(read_history(folder)))
