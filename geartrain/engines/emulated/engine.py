"""`EmulatedEngine`: ranks are processes, each in the network namespace of its node, joined by wires of named rates.

Ranks are forked by the process that holds the networks (`geartrain.engines.emulated.supervisor`), which has loaded PyTorch and
started no thread, or started by a torchrun in each namespace. They meet in a store on the first worker's node, over the
emulated wires.
Logs, errors and standstill are those of the real engine; times are those of this host's clock.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any, ClassVar

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.common.usercode.main_module import MainModule
from geartrain.engines.base import Engine, check_events
from geartrain.engines.emulated import client, shaping
from geartrain.engines.emulated.accelerator import CHARGED, LATE, OVERSLEPT, SLEPT
from geartrain.engines.emulated.messages import Ended
from geartrain.engines.emulated.plan import Edge, Plan, make_plan
from geartrain.engines.emulated.rank import EmulatedProgram, Seat
from geartrain.engines.emulated.spawn import Start, check_start, make_children, outputs
from geartrain.engines.launch.attempts import Attempts
from geartrain.engines.launch.local import FORK_SERVER, GRACE, PATIENCE, PRELOAD, TRAINING, launch
from geartrain.engines.launch.outcome import Outcome
from geartrain.engines.launch.rank_process import Job, Program
from geartrain.engines.launch.signals import signals_raised
from geartrain.engines.real.engine import FunctionProgram, ScriptProgram
from geartrain.perf.cluster.fault_schedule import Timetable, incidents
from geartrain.perf.cluster.placement import Placement, ServicePlace
from geartrain.perf.cluster.spec import Cluster
from geartrain.perf.cluster.topology import SWITCH
from geartrain.perf.compute.compute import ComputeModel
from geartrain.perf.compute.hosts import host_share
from geartrain.perf.trace.log import RunRecord
from geartrain.training.core.context import Context

_MODULES = (*PRELOAD, "geartrain.engines.emulated.rank", *TRAINING, FORK_SERVER)


class EmulatedEngine(Engine):
    """Runs ranks as processes on an emulated network of this host.

    Args:
        compute: prices what devices compute; that time is slept. None: computing takes the time that the host takes.
        patience: seconds after which a run in which no rank goes on is ended with a DeadlockError.
        start: "fork" or "torchrun", see `geartrain.engines.emulated.spawn`.

    Rates, delays, packets and the places of services are as the cluster says, or a ConfigurationError says what cannot
    be honoured. What the run was made of stands in `RunRecord.emulation`. Networks stay between runs, for clusters that
    are the same; `close` takes all of them away, and so does the end of this process.

    Example:
        record = EmulatedEngine().run(main, load_cluster("ethernet-1g"), workers=4)
    """

    name: ClassVar[str] = "emulated"
    capabilities: ClassVar[frozenset[str]] = frozenset({"real_time", "real_network"})

    def __init__(self, compute: ComputeModel | None = None, patience: float = PATIENCE, start: Start = "fork") -> None:
        self.compute, self.patience, self.start = compute, patience, start

    def run(
        self,
        main: Callable[[Context], Any],
        cluster: Cluster,
        *,
        workers: int,
        services: Sequence[ServicePlace] = (),
        seed: int = 0,
        meta: bool = False,
    ) -> RunRecord:
        """See `Engine.run`."""
        if meta:
            raise ConfigurationError(
                "the emulated engine needs real tensors and cannot run with meta=True; "
                "use the simulated engine for that"
            )
        placement = Placement(cluster, workers, services)
        program = FunctionProgram(main, workers, seed, (None,) * placement.num_ranks, placement.nodes)
        return _run(program, placement, self.compute, seed, self.patience, self.start)

    def close(self) -> None:
        """Take away all networks that this process has made."""
        client.close_all()


def emulate_script(
    script: str | os.PathLike[str],
    args: Sequence[str] = (),
    *,
    cluster: Cluster,
    ranks: int,
    compute: ComputeModel | None = None,
    patience: float = PATIENCE,
    start: Start = "fork",
) -> RunRecord:
    """Run a script written for torchrun on `ranks` processes of an emulated cluster; see `launch_script`.

    The script sees the variables that torchrun would give it, one node per node of the cluster.
    """
    main = MainModule(str(script), tuple(args))
    main.check()
    return _run(ScriptProgram(main), Placement(cluster, ranks), compute, 0, patience, start, prefix_output=ranks > 1)


def _run(
    program: Program,
    placement: Placement,
    compute: ComputeModel | None,
    seed: int,
    patience: float,
    how: Start,
    prefix_output: bool = False,
) -> RunRecord:
    check_events(placement.cluster, EmulatedEngine.name)
    _check_paces(placement, compute)
    timetable = Timetable(placement.cluster, placement.num_nodes, seed)
    check_start(placement, how)
    plan = make_plan(placement)
    station = client.station(_MODULES)
    network = station.network(plan)
    seats = tuple(_seats(placement, network, compute))
    roles = [placement.role(rank) for rank in range(placement.num_ranks)]

    def start(job: Job, prefix: bool, outcome: Outcome, attempts: Attempts) -> None:
        _run_processes(station, network, placement, job, prefix, how, outcome, timetable)

    emulated = EmulatedProgram(program, seats, station.run, compute, seed, timetable)
    try:
        record = launch(
            emulated, roles, prefix_output=prefix_output, patience=patience, engine=EmulatedEngine.name, start=start
        )
    except RunError as error:
        if isinstance(error.record, RunRecord):
            _complete(error.record, compute, timetable, placement)
        raise
    return _complete(record, compute, timetable, placement)


def _check_paces(placement: Placement, compute: ComputeModel | None) -> None:
    cluster = placement.cluster
    slowed = any(event.action.kind == "slows" for event in cluster.events)
    if (cluster.overrides.nodes or slowed) and compute is None:
        where = "overrides.nodes" if cluster.overrides.nodes else "events"
        raise ConfigurationError(
            f"cluster {cluster.name!r} says how fast its devices compute ({where}), but computing is left to this "
            f"host, which cannot be slowed down so; give a compute model (--compute roofline), or leave the {where} out"
        )


def _seats(placement: Placement, network: client.Network, compute: ComputeModel | None) -> Iterator[Seat]:
    seen: set[int] = set()
    for rank, host in enumerate(network.plan.places):
        emulated = compute is not None and placement.node(rank) != SWITCH
        device = placement.device(rank) if emulated else None
        share = host_share(placement, rank) if emulated else None
        first, pace, node = host not in seen, placement.pace(rank), placement.node(rank)
        yield Seat(network.info.interfaces[host], first, device, pace, node, share)
        seen.add(host)


def _run_processes(
    station: client.Station,
    network: client.Network,
    placement: Placement,
    job: Job,
    prefix_output: bool,
    how: Start,
    outcome: Outcome,
    timetable: Timetable,
) -> None:
    sys.stdout.flush()
    sys.stderr.flush()
    with ExitStack() as stack:
        descriptors = stack.enter_context(outputs(len(job.roles), prefix_output))
        stack.enter_context(signals_raised(client.SignalReceived))
        # Processes that only help come last, so that indices of the others are ranks.
        children = sorted(make_children(network, placement, job, prefix_output, how), key=lambda child: child.helps)
        ended, outcome.interrupted = station.run_children(network, children, descriptors, GRACE, timetable)
    outcome.failed = dict(ended.failed)
    outcome.link_bytes = {link: float(nbytes) for link, (nbytes, _) in ended.carried.items() if nbytes}
    outcome.emulation = _told(network, station.right, ended)


def _told(network: client.Network, right: str, ended: Ended) -> dict[str, Any]:
    """What the network was, and what it did."""
    plan, info = network.plan, network.info
    return {
        "network_by": right,
        "congestion_control": info.congestion,
        "seconds": ended.seconds,
        "host_busy": ended.host_busy,
        "links": {link: {**rates, **_counted(rates, link, ended)} for link, rates in _links(plan)},
        "delay": {
            "by": info.delay_by,
            "pings": [
                {"from": a, "to": b, "asked": asked, "least": got.least, "median": got.median, "exchanges": got.num}
                for a, b, asked, got in info.pings
            ],
            "relay": ended.relay,
        },
    }


def _links(plan: Plan) -> Iterator[tuple[str, dict[str, float]]]:
    for edge in plan.edges:
        for way in (*edge.up, *edge.down):
            if way.link:
                yield way.link, _shaped(way.rate, edge)


def _shaped(rate: float, edge: Edge) -> dict[str, float]:
    return {"shaped_rate": rate, "burst": shaping.burst(rate, edge.mtu), "mtu": edge.mtu}


def _counted(rates: dict[str, float], link: str, ended: Ended) -> dict[str, float]:
    nbytes, packets = ended.carried[link]
    use = nbytes / (rates["shaped_rate"] * ended.seconds) if ended.seconds > 0 else 0.0
    return {"bytes": nbytes, "packets": packets, "utilisation": use}


def _complete(record: RunRecord, compute: ComputeModel | None, timetable: Timetable, placement: Placement) -> RunRecord:
    """Which planned events came; what devices were charged, what of it was slept, and by how much both were late.

    The latter are seconds over all ranks.
    """
    record.incidents = incidents(timetable, placement, max((log.end for log in record.logs), default=0.0))
    if compute is not None:
        names = {CHARGED: "charged", SLEPT: "slept", OVERSLEPT: "sleeping_late", LATE: "computing_late"}
        sums = {told: sum(log.counts.get(name, 0.0) for log in record.logs) for name, told in names.items()}
        record.emulation["compute"] = {"model": str(compute), **sums, "notes": list(compute.report())}
    return record
