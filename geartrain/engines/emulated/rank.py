"""What a rank of the emulated engine has around it: its interface, the counters of its wire, its accelerator."""

from __future__ import annotations

import os
import signal
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

from geartrain.common.seeding import stream_seed
from geartrain.engines.emulated.accelerator import Accelerator
from geartrain.engines.emulated.begin import program_begins
from geartrain.engines.emulated.counters import Carried, WireCounter
from geartrain.engines.emulated.namespaces import sharp_timers
from geartrain.engines.launch.cleanup import MARK
from geartrain.engines.launch.loopback import listening_store
from geartrain.engines.launch.rank_process import Program, RankProcess
from geartrain.engines.simulated.compute import Pacer, Prices
from geartrain.perf.cluster.fault_schedule import Timetable
from geartrain.perf.cluster.placement import Pace
from geartrain.perf.cluster.spec import Device
from geartrain.perf.compute.compute import ComputeModel
from geartrain.perf.compute.hosts import HostShare


@dataclass(frozen=True)
class Seat:
    """Where a rank sits.

    Attributes:
        interface: of its way out; `first` on its host, it tells what the wire carried at each step.
        device, pace, share: what computes, if that is emulated, and its share of the host.
        node: of the cluster.
    """

    interface: str
    first: bool
    device: Device | None = None
    pace: Pace = field(default_factory=Pace)
    node: int = 0
    share: HostShare | None = None


@dataclass(frozen=True)
class EmulatedProgram:
    """Runs another program with the surroundings of an emulated rank.

    Args:
        inner: what the rank runs.
        seats: of all ranks.
        mark: id of the run, for those who look for what it left.
        compute: prices the work of devices; None leaves computing to the host.
        seed: of the run.
        timetable: of planned events; here, of slowdowns.
    """

    inner: Program
    seats: tuple[Seat, ...]
    mark: str
    compute: ComputeModel | None
    seed: int
    timetable: Timetable

    def run(self, rank: RankProcess) -> Any:
        """See `Program`."""
        seat = self.seats[rank.rank]
        # What a script starts by itself shall bear the mark and use the wire, too.
        os.environ.update({MARK: self.mark, "GLOO_SOCKET_IFNAME": seat.interface, "TP_SOCKET_IFNAME": seat.interface})
        accelerator = None
        if self.compute is not None and seat.device is not None:
            pacer = Pacer(seat.pace, stream_seed(self.seed, rank.rank, "pace"), self.timetable.slowdowns(seat.node))
            recorder = rank.recorder
            accelerator = Accelerator(
                Prices(self.compute, seat.device, seat.share),
                pacer,
                recorder.log.counts,
                now=lambda: recorder.now() if recorder.recording else 0.0,
            )
        rank.recorder.surroundings = Emulation(accelerator, WireCounter(seat.interface) if seat.first else None)
        sharp_timers()
        with accelerator.lane() if accelerator is not None else nullcontext():
            return self.inner.run(rank)


class Emulation:
    """See `Surroundings`."""

    def __init__(self, accelerator: Accelerator | None, counter: WireCounter | None) -> None:
        self._accelerator, self._counter = accelerator, counter
        self._before: Carried | None = None

    def wait_for_device(self) -> None:
        if self._accelerator is not None:
            self._accelerator.wait_for_device()

    def resume(self) -> None:
        if self._accelerator is not None:
            self._accelerator.resume()

    def enter_lane(self) -> None:
        if self._accelerator is not None:
            self._accelerator.enter_lane()

    def begin_program(self) -> None:
        program_begins()

    def begin_step(self) -> None:
        if self._accelerator is not None:
            self._accelerator.new_step()
        if self._counter is not None:
            self._before = self._counter.read()

    def end_step(self) -> dict[str, float]:
        """What the host's wire carried in the step, both ways."""
        if self._counter is None or self._before is None:
            return {}
        now = self._counter.read()
        return {f"wire_{name}": float(n - b) for name, n, b in zip(Carried._fields, now, self._before, strict=True)}


def serve_store(address: str, port: int) -> None:
    """The store in which ranks meet, as torchrun's agent would keep it: for as long as this process lives."""
    store = listening_store(address, port)
    while store is not None:
        signal.pause()
