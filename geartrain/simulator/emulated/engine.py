"""Runs ranks as processes in per-node network namespaces, joined by bandwidth-limited links.

Ranks are forked by the supervisor, which owns the networks and has loaded PyTorch without starting threads. They
rendezvous over the emulated links, through a store on the first worker's node. Logging, errors and deadlock detection
are the same as in the real engine. Times are wall-clock times.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any, ClassVar

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.common.options import Option
from geartrain.core.context import Context
from geartrain.core.services import SWITCH_NODE_INDEX, ServicePlacement
from geartrain.core.sync.requests import saves_on_preemption
from geartrain.core.trace.rank_log import RunRecord
from geartrain.runtime.launch.child_processes import KILL_GRACE_SECONDS
from geartrain.runtime.launch.local_launcher import (
    FORK_SERVER_MODULE,
    PRELOADED_MODULES,
    PRELOADED_TRAINING_MODULES,
    launch,
)
from geartrain.runtime.launch.rank_exits import LaunchOutcome
from geartrain.runtime.launch.rank_process import LaunchProgram, RankJob
from geartrain.runtime.launch.signals import raise_on_signals, save_on_signals
from geartrain.runtime.launch.torch_settings import TorchSettings
from geartrain.runtime.launch.watchdog.deadline import DEFAULT_TIMEOUT
from geartrain.runtime.real.engine import FunctionProgram
from geartrain.runtime.real.rank import RankLayout
from geartrain.simulator.cluster.fault_schedule import FaultSchedule, list_fault_events
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.compute.host_work import host_resources_per_rank
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.emulated import supervisor_client, traffic_shaping
from geartrain.simulator.emulated.accelerator import (
    DEVICE_SECONDS_KEY,
    LAG_SECONDS_KEY,
    OVERSLEPT_SECONDS_KEY,
    SLEPT_SECONDS_KEY,
)
from geartrain.simulator.emulated.network_plan import EmulatedLink, NetworkPlan, make_network_plan
from geartrain.simulator.emulated.rank_setup import EmulatedProgram, EmulatedRankConfig
from geartrain.simulator.emulated.spawn import (
    make_child_process_specs,
)
from geartrain.simulator.emulated.supervisor_messages import EmulatedRunResult
from geartrain.simulator.engine import Engine, check_faults_supported

_PRELOADED_MODULES = (
    *PRELOADED_MODULES,
    "geartrain.simulator.emulated.rank_setup",
    *PRELOADED_TRAINING_MODULES,
    FORK_SERVER_MODULE,
)


class EmulatedEngine(Engine):
    """Runs ranks as processes on an emulated network of this machine.

    Args:
        compute: Estimates device time, which ranks then sleep. With None, computation takes as long as it does on the
            host.
        timeout: Seconds without progress on any rank after which `DeadlockError` is raised.

    Bandwidths, delays, packet sizes and service placement follow the cluster. Anything that cannot be emulated raises
    `ConfigurationError`. `RunRecord.emulation` describes the setup. Networks are reused for runs on identical clusters,
    and removed by `close` or at process exit.

    Example:
        record = EmulatedEngine().run(main, load_cluster("ethernet-1g"), workers=4)
    """

    name: ClassVar[str] = "emulated"

    def __init__(self, compute: ComputeModel | None = None, timeout: float = DEFAULT_TIMEOUT) -> None:
        self.compute = compute
        self.timeout = timeout

    def run(
        self,
        main: Callable[[Context], Any],
        cluster: Cluster,
        *,
        workers: int,
        services: Sequence[ServicePlacement] = (),
        seed: int = 0,
        meta: bool = False,
    ) -> RunRecord:
        """Run `main(ctx)` in one process per rank on an emulated network and return the logs. See `Engine.run`."""
        if meta:
            raise ConfigurationError(
                "the emulated engine needs real tensors and cannot run with meta=True; "
                "use the simulated engine for that"
            )
        placement = Placement(cluster, workers, services)
        roles = tuple(placement.role(rank) for rank in range(placement.num_ranks))
        devices = (None,) * placement.num_ranks
        layout = RankLayout(roles=roles, nodes=placement.nodes, devices=devices, seed=seed, timeout=self.timeout)
        program = FunctionProgram(main, layout)
        return run_emulated(
            program,
            placement,
            self.compute,
            seed,
            self.timeout,
            settings=TorchSettings.capture(),
            preemptible=saves_on_preemption(main),
        )

    def close(self) -> None:
        """Remove all networks that this process has created."""
        supervisor_client.close_all_supervisors()


def run_emulated(
    program: LaunchProgram,
    placement: Placement,
    compute: ComputeModel | None,
    seed: int,
    timeout: float,
    *,
    settings: TorchSettings | None,
    preemptible: bool = False,
) -> RunRecord:
    """Run `program` in one process per rank on the emulated network of `placement`. See `launch` for the options."""
    check_faults_supported(placement.cluster, EmulatedEngine.name)
    _check_speed_overrides(placement, compute)
    fault_schedule = FaultSchedule(placement.cluster, placement.num_nodes, seed)
    plan = make_network_plan(placement)
    supervisor = supervisor_client.get_network_supervisor(_PRELOADED_MODULES)
    network = supervisor.get_network(plan)
    rank_configs = tuple(_rank_configs(placement, network, compute))
    roles = [placement.role(rank) for rank in range(placement.num_ranks)]

    def start(job: RankJob, outcome: LaunchOutcome) -> None:
        _run_processes(supervisor, network, placement, job, outcome, fault_schedule)

    emulated = EmulatedProgram(program, rank_configs, supervisor.run_id, compute, seed, fault_schedule)
    try:
        record = launch(
            emulated,
            roles,
            settings=settings,
            timeout=timeout,
            engine=EmulatedEngine.name,
            start=start,
            preemptible=preemptible,
        )
    except RunError as error:
        if isinstance(error.record, RunRecord):
            _finalize_record(error.record, compute, fault_schedule, placement)
        raise
    return _finalize_record(record, compute, fault_schedule, placement)


def _check_speed_overrides(placement: Placement, compute: ComputeModel | None) -> None:
    cluster = placement.cluster
    slowed = any(event.action.kind == "slows" for event in cluster.events)
    if (cluster.overrides.nodes or slowed) and compute is None:
        field_name = "overrides.nodes" if cluster.overrides.nodes else "events"
        raise ConfigurationError(
            "cluster {0!r} sets the compute speed of its devices ({1}), "
            "but computation runs at the speed of this machine; pass a compute model ({2}), or remove {1}",
            cluster.name,
            field_name,
            Option("compute", "roofline"),
        )


def _rank_configs(
    placement: Placement, network: supervisor_client.EmulatedNetworkHandle, compute: ComputeModel | None
) -> Iterator[EmulatedRankConfig]:
    seen: set[int] = set()
    for rank, host in enumerate(network.plan.host_by_rank):
        emulated = compute is not None and placement.node(rank) != SWITCH_NODE_INDEX
        device = placement.device(rank) if emulated else None
        share = host_resources_per_rank(placement, rank) if emulated else None
        first = host not in seen
        device_speed = placement.device_speed(rank)
        node = placement.node(rank)
        yield EmulatedRankConfig(network.info.interfaces[host], first, device, device_speed, node, share)
        seen.add(host)


def _run_processes(
    supervisor: supervisor_client.NetworkSupervisorClient,
    network: supervisor_client.EmulatedNetworkHandle,
    placement: Placement,
    job: RankJob,
    outcome: LaunchOutcome,
    fault_schedule: FaultSchedule,
) -> None:
    sys.stdout.flush()
    sys.stderr.flush()
    with ExitStack() as stack:
        stack.enter_context(raise_on_signals())
        if job.preemptible:
            stack.enter_context(save_on_signals(job.request_save))
        # Auxiliary processes go last, so that the indices of the others equal their ranks.
        children = sorted(
            make_child_process_specs(network, placement, job),
            key=lambda child: child.auxiliary,
        )
        result, outcome.interrupted = supervisor.run_children(
            network, children, KILL_GRACE_SECONDS, fault_schedule, job.stop_signal
        )
    outcome.failed_exit_codes = dict(result.failed)
    outcome.link_bytes = {link: float(nbytes) for link, (nbytes, _) in result.link_traffic.items() if nbytes}
    outcome.emulation = _emulation_report(network, supervisor.privilege, result)


def _emulation_report(
    network: supervisor_client.EmulatedNetworkHandle, privilege: str, result: EmulatedRunResult
) -> dict[str, Any]:
    """Return the network's configuration and measured traffic for `RunRecord.emulation`."""
    plan = network.plan
    info = network.info
    return {
        "privilege": privilege,
        "congestion_control": info.congestion_control,
        "seconds": result.cpu_usage.seconds,
        "host_busy": result.cpu_usage.busy,
        "host_steal": result.cpu_usage.steal,
        "links": {link: {**rates, **_link_traffic(rates, link, result)} for link, rates in _rate_limited_links(plan)},
        "delay": {
            "method": info.delay_method,
            "pings": [
                {
                    "from": a,
                    "to": b,
                    "requested": requested,
                    "minimum": ping.minimum,
                    "median": ping.median,
                    "exchanges": ping.num_samples,
                }
                for a, b, requested, ping in info.pings
            ],
            "relay": result.relay_stats,
        },
    }


def _rate_limited_links(plan: NetworkPlan) -> Iterator[tuple[str, dict[str, float]]]:
    for edge in plan.edges:
        for path in (*edge.uplink_paths, *edge.downlink_paths):
            if path.link:
                yield path.link, _traffic_shaping_params(path.bandwidth, edge)


def _traffic_shaping_params(rate: float, edge: EmulatedLink) -> dict[str, float]:
    return {"shaped_rate": rate, "burst": traffic_shaping.token_bucket_bytes(rate, edge.mtu), "mtu": edge.mtu}


def _link_traffic(rates: dict[str, float], link: str, result: EmulatedRunResult) -> dict[str, float]:
    (nbytes, packets) = result.link_traffic[link]
    seconds = result.cpu_usage.seconds
    utilization = nbytes / (rates["shaped_rate"] * seconds) if seconds > 0 else 0.0
    return {"bytes": nbytes, "packets": packets, "utilisation": utilization}


def _finalize_record(
    record: RunRecord, compute: ComputeModel | None, fault_schedule: FaultSchedule, placement: Placement
) -> RunRecord:
    """Add the injected faults and the emulated device times (seconds over all ranks) to `record`."""
    record.incidents = list_fault_events(fault_schedule, placement, max((log.end for log in record.logs), default=0.0))
    if compute is not None:
        names = {
            DEVICE_SECONDS_KEY: "estimated",
            SLEPT_SECONDS_KEY: "slept",
            OVERSLEPT_SECONDS_KEY: "overslept",
            LAG_SECONDS_KEY: "compute_lag",
        }
        sums = {report_key: sum(log.counts.get(name, 0.0) for log in record.logs) for name, report_key in names.items()}
        record.emulation["compute"] = {"model": str(compute), **sums, "notes": list(compute.report())}
    return record
