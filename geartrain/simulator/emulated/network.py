"""Builds an emulated network from Linux namespaces, bridges and rate-limited, delayed links, and counts its traffic."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from multiprocessing import Pipe, parent_process
from multiprocessing.connection import Connection
from typing import Any, Literal

from pyroute2 import IPRoute

from geartrain.common.errors import ConfigurationError
from geartrain.common.units import format_bandwidth, format_time
from geartrain.runtime.launch.child_processes import ChildProcess, stop_processes
from geartrain.simulator.cluster.fault_schedule import LinkState
from geartrain.simulator.emulated import traffic_shaping
from geartrain.simulator.emulated.delay_relay import (
    MAX_RELAY_BANDWIDTH,
    DelayRelay,
    OneWayDelayQueue,
    open_tap_device,
)
from geartrain.simulator.emulated.latency_probe import PingResult, ping
from geartrain.simulator.emulated.namespaces import (
    congestion_control,
    create_netns,
    enter_netns,
    in_netns,
    limit_receive_buffer,
    set_hostname,
)
from geartrain.simulator.emulated.network_plan import (
    CORE_SWITCH,
    SWITCH_ADDRESS,
    EmulatedLink,
    NetworkPlan,
    RateLimitedLinkDirection,
)

SUBNET_PREFIX_LENGTH = 16
NEGLIGIBLE_DELAY = 100e-6
"""Link latency in seconds up to which no delay is emulated, since the kernel itself takes as long (heuristic)."""
# tolerance for measured delays (heuristic)
_MAX_DELAY_RATIO = 1.25
_MIN_DELAY_RATIO = 0.9
_DELAY_TOLERANCE_SECONDS = 200e-6
_PING_RETRY_PAUSES = (0.5, 1.0, 2.0, 4.0)  # seconds

DELAY_RELAY_PIDS: set[int] = set()
"""Process IDs of the running packet-delay relays that this process started."""

DelayMethod = Literal["none", "netem", "relay"]


@dataclass(frozen=True)
class NetworkInfo:
    """Addresses and measured properties of a built network.

    Attributes:
        addresses, interfaces: IP address and interface name of each host.
        congestion_control: TCP congestion control algorithm.
        delay_method: The mechanism that adds delays.
        pings: (source, target, requested seconds, measurement) for each distinct delay.
    """

    addresses: tuple[str, ...]
    interfaces: tuple[str, ...]
    congestion_control: str
    delay_method: DelayMethod
    pings: tuple[tuple[str, str, float, PingResult], ...]


class EmulatedNetwork:
    """An emulated network, built on construction.

    Args:
        plan: The network to build.
        tag: Six characters, unique to the run, that prefix all device names.
    """

    def __init__(self, plan: NetworkPlan, tag: str) -> None:
        self.plan = plan
        self._tag = tag
        self._switch_netns = create_netns()
        self._host_netns = {
            host.name: self._switch_netns if host.name == CORE_SWITCH else create_netns() for host in plan.hosts
        }
        self._bridges: dict[str, int] = {}
        self._relay: tuple[ChildProcess, Connection] | None = None
        self._delay_method = self._choose_delay_method()
        self._interface_pairs = [(f"{tag}-{index}a", f"{tag}-{index}b") for index in range(len(plan.edges))]
        try:
            self._build()
            self.info = self._collect_network_info()
        except BaseException:
            self.close()
            raise

    def enter_host_namespace(self, host: int) -> None:
        """Move this process into a host's namespace and make all hostnames resolvable."""
        hosts = self.plan.hosts
        enter_netns(self._host_netns[hosts[host].name])
        addresses = {entry.hostname: entry.address for entry in reversed(hosts)} | {
            entry.name: entry.address for entry in hosts
        }
        set_hostname(hosts[host].hostname, addresses)

    def set_link_state(self, link: str, state: LinkState) -> None:
        """Take an emulated link down or limit its bandwidth as `state` says, or restore it if there is no fault."""
        for edge, (end, bridge) in zip(self.plan.edges, self._interface_pairs, strict=True):
            for netns, name, paths in (
                (self._netns_of(edge), end, edge.uplink_paths),
                (self._switch_netns, bridge, edge.downlink_paths),
            ):
                index = next((index for index, path in enumerate(paths) if path.link == link), None)
                if index is not None:
                    with in_netns(netns) as route:
                        use_netem = self._delay_method == "netem"
                        traffic_shaping.apply_link_state(
                            route, _interface_index(route, name), paths, index, edge.mtu, state, use_netem
                        )

    def link_traffic(self) -> dict[str, tuple[int, int]]:
        """Return (bytes, packets) per link since the network was built, including headers."""
        traffic: dict[str, tuple[int, int]] = {}
        with in_netns(self._switch_netns) as core:
            for edge, (_, name) in zip(self.plan.edges, self._interface_pairs, strict=True):
                traffic |= traffic_shaping.read_traffic_counters(
                    core, _interface_index(core, name), edge.downlink_paths
                )
        for edge, (name, _) in zip(self.plan.edges, self._interface_pairs, strict=True):
            with in_netns(self._netns_of(edge)) as route:
                traffic |= traffic_shaping.read_traffic_counters(
                    route, _interface_index(route, name), edge.uplink_paths
                )
        return traffic

    def packet_delay_statistics(self) -> dict[str, float] | None:
        """Return the packet-delay relay's statistics since the last call, or None if there is no relay."""
        if self._relay is None:
            return None
        self._relay[1].send(("report",))
        report: dict[str, float] = self._relay[1].recv()
        return report

    def file_descriptors(self) -> set[int]:
        """Return the file descriptors that keep the network alive, for child processes to close."""
        fds = {self._switch_netns, *self._host_netns.values()}
        return fds | ({self._relay[1].fileno()} if self._relay else set())

    def close(self) -> None:
        """Release the network. The kernel removes each namespace and its devices once it is unused."""
        if self._relay is not None:
            relay, control = self._relay
            control.close()
            stop_processes([relay], grace=0)
            DELAY_RELAY_PIDS.discard(relay.pid)
            self._relay = None
        for fd in {self._switch_netns, *self._host_netns.values()}:
            os.close(fd)
        self._host_netns = {}

    # --- building ---------------------------------------------------------------------------------------------------

    def _choose_delay_method(self) -> DelayMethod:
        if self.plan.max_latency <= NEGLIGIBLE_DELAY:
            return "none"
        with in_netns(self._switch_netns) as route:
            if traffic_shaping.has_netem(route, _interface_index(route, "lo")):
                return "netem"
        for edge in self.plan.edges:
            for path in (*edge.uplink_paths, *edge.downlink_paths):
                if edge.latency > 0 and math.isfinite(path.bandwidth) and path.bandwidth > MAX_RELAY_BANDWIDTH:
                    raise ConfigurationError(
                        f"link {path.link} has a delay and a bandwidth of {format_bandwidth(path.bandwidth)}; "
                        "without netem in the kernel, delays are added by a relay that supports at most "
                        f"{format_bandwidth(MAX_RELAY_BANDWIDTH)}.\n"
                        "  load sch_netem, or use a cluster that is slower or has no delays"
                    )
        return "relay"

    def _netns_of(self, edge: EmulatedLink) -> int:
        return self._host_netns.get(edge.endpoint, self._switch_netns)

    def _build(self) -> None:
        with in_netns(self._switch_netns) as core:
            for index, bridge in enumerate(self.plan.bridges):
                name = f"{self._tag}-br{index}"
                core.link("add", ifname=name, kind="bridge", br_stp_state=0, br_mcast_snooping=0)
                self._bridges[bridge] = _interface_index(core, name)
                core.link("set", index=self._bridges[bridge], state="up")
            if CORE_SWITCH in self._host_netns:
                core.addr(
                    "add", index=self._bridges[CORE_SWITCH], address=SWITCH_ADDRESS, prefixlen=SUBNET_PREFIX_LENGTH
                )
        taps = [
            tap
            for edge, names in zip(self.plan.edges, self._interface_pairs, strict=True)
            for tap in self._create_link(edge, names)
        ]
        if taps:
            self._start_delay_relay(taps)
        self._limit_tcp_windows()

    def _limit_tcp_windows(self) -> None:
        for host in self.plan.hosts:
            bandwidth = self.plan.ingress_bandwidth(host.name)
            if math.isfinite(bandwidth):
                with in_netns(self._host_netns[host.name]):
                    limit_receive_buffer(traffic_shaping.receive_buffer_bytes(bandwidth, self.plan.max_latency))

    def _create_link(self, edge: EmulatedLink, names: tuple[str, str]) -> list[tuple[EmulatedLink, int, int]]:
        """Create one virtual link. If its latency is added in user space, return its two tap devices."""
        netns = self._netns_of(edge)
        taps = []
        if self._delay_method == "relay" and edge.latency > 0:
            taps.append((edge, _open_tap_in_netns(netns, names[0]), _open_tap_in_netns(self._switch_netns, names[1])))
        else:
            with in_netns(self._switch_netns) as core:
                core.link("add", ifname=names[1], kind="veth", peer={"ifname": names[0], "net_ns_fd": netns})
        with in_netns(self._switch_netns) as core:
            self._configure_interface(core, names[1], edge, edge.downlink_paths, master=self._bridges[edge.bridge])
        with in_netns(netns) as route:
            if edge.endpoint in self._bridges and edge.endpoint not in self._host_netns:
                self._configure_interface(route, names[0], edge, edge.uplink_paths, master=self._bridges[edge.endpoint])
            else:
                self._assign_address(route, self._configure_interface(route, names[0], edge, edge.uplink_paths), edge)
        return taps

    def _configure_interface(
        self,
        route: IPRoute,
        name: str,
        edge: EmulatedLink,
        paths: tuple[RateLimitedLinkDirection, ...],
        **link_options: Any,
    ) -> int:
        device = _interface_index(route, name)
        gso_size = max(traffic_shaping.gso_frame_bytes(path.bandwidth, edge.mtu) for path in paths)
        route.link("set", index=device, mtu=edge.mtu, txqlen=traffic_shaping.QUEUE_FRAMES, gso_max_size=gso_size)
        route.link("set", index=device, state="up", **link_options)
        use_netem = self._delay_method == "netem"
        traffic_shaping.limit_bandwidth(route, device, paths, edge.mtu, use_netem)
        if use_netem:
            traffic_shaping.add_netem_delay(route, device, paths)
        return device

    def _assign_address(self, route: IPRoute, device: int, edge: EmulatedLink) -> None:
        address = next(host.address for host in self.plan.hosts if host.name == edge.endpoint)
        if not edge.local_peers:
            route.addr("add", index=device, address=address, prefixlen=SUBNET_PREFIX_LENGTH)
        for peer in edge.local_peers:
            route.route("add", dst=f"{peer}/32", oif=device, scope="link", prefsrc=address)

    # --- delay ------------------------------------------------------------------------------------------------------

    def _start_delay_relay(self, taps: list[tuple[EmulatedLink, int, int]]) -> None:
        directions = [
            d for _, end, bridge in taps for d in (OneWayDelayQueue(end, bridge), OneWayDelayQueue(bridge, end))
        ]
        parent_end, relay_end = Pipe()

        def run_relay(control: Connection) -> None:
            supervisor = parent_process()
            assert supervisor is not None
            # The relay must not keep namespaces (except via its taps) or other connections open.
            _close_fds_except(
                {0, 1, 2, supervisor.sentinel, control.fileno(), *(tap for _, *ends in taps for tap in ends)}
            )
            try:
                DelayRelay(directions, control).run()
            finally:
                os._exit(0)

        relay = ChildProcess("fork", run_relay, relay_end)
        for _, end, bridge in taps:
            os.close(end)
            os.close(bridge)
        DELAY_RELAY_PIDS.add(relay.pid)
        self._relay = relay, parent_end
        base_delay = self._measure_base_delay()
        parent_end.send(("hold", [delay for edge, *_ in taps for delay in _relay_delays(edge, base_delay)]))
        parent_end.recv()

    def _measure_base_delay(self) -> float:
        """Return half the one-way latency between two emulated hosts before any delay is added, in seconds.

        This overhead of the emulation is subtracted from the configured link delays.
        """
        a, b, _ = min(self.plan.latencies, key=lambda entry: entry[2] if entry[2] > 0 else float("inf"))
        return self._ping(a, b).minimum / 2

    def _ping(self, a: int, b: int) -> PingResult:
        hosts = self.plan.hosts
        networks = self._host_netns[hosts[a].name], self._host_netns[hosts[b].name]
        return ping(*networks, hosts[b].address)

    def _measure_delay(self, a: int, b: int, requested: float) -> PingResult:
        """Measure the latency between two hosts, and again if it is wrong: a burst of load can delay all messages."""
        measured = self._ping(a, b)
        for pause in _PING_RETRY_PAUSES:
            if _is_accurate(requested, measured):
                break
            time.sleep(pause)
            measured = self._ping(a, b)
        return measured

    def _collect_network_info(self) -> NetworkInfo:
        hosts = self.plan.hosts
        pings = tuple(
            (hosts[a].name, hosts[b].name, requested, self._measure_delay(a, b, requested))
            for a, b, requested in self.plan.latencies
        )
        if self._delay_method != "none":
            for entry in pings:
                _check_measured_delay(*entry)
        with in_netns(self._switch_netns):
            congestion = congestion_control()
        return NetworkInfo(
            tuple(host.address for host in hosts), tuple(self._interfaces()), congestion, self._delay_method, pings
        )

    def _interfaces(self) -> Iterator[str]:
        for host in self.plan.hosts:
            outward = [
                name
                for edge, (name, _) in zip(self.plan.edges, self._interface_pairs, strict=True)
                if edge.endpoint == host.name and not edge.local_peers
            ]
            yield f"{self._tag}-br{self.plan.bridges.index(CORE_SWITCH)}" if host.name == CORE_SWITCH else outward[0]


def _relay_delays(edge: EmulatedLink, base_delay: float) -> list[tuple[float, dict[int, float]]]:
    """Return the seconds by which to delay packets in each direction of a link, as (default, by destination node).

    The emulation's own latency, `base_delay`, is subtracted.
    """
    delays = []
    for paths in (edge.uplink_paths, edge.downlink_paths):
        # If only one end adds delay, as in a matrix, subtract the other end's base delay too.
        num_crossings = 2 if paths[0].destination_nodes else 1
        paths = tuple(replace(path, latency=max(0.0, path.latency - num_crossings * base_delay)) for path in paths)
        nodes = {node: path.latency for path in paths for node in path.destination_nodes}
        delays.append((0.0 if nodes else paths[0].latency, nodes))
    return delays


def _is_accurate(requested: float, measured: PingResult) -> bool:
    if requested <= NEGLIGIBLE_DELAY:
        return True
    shortest = requested * _MIN_DELAY_RATIO - _DELAY_TOLERANCE_SECONDS
    longest = requested * _MAX_DELAY_RATIO + _DELAY_TOLERANCE_SECONDS
    return shortest <= measured.minimum <= longest


def _check_measured_delay(source: str, target: str, requested: float, measured: PingResult) -> None:
    if not _is_accurate(requested, measured):
        raise ConfigurationError(
            f"the latency from {source} to {target} should be {format_time(requested)}, but the fastest of "
            f"{measured.num_samples} messages took {format_time(measured.minimum)}; "
            "the delay cannot be emulated accurately on this machine now.\n"
            "  try again when the machine is less busy, or use a cluster without delays"
        )


def _close_fds_except(keep_open: set[int]) -> None:
    for name in os.listdir("/proc/self/fd"):
        if int(name) not in keep_open:
            with suppress(OSError):
                os.close(int(name))


def _open_tap_in_netns(netns: int, name: str) -> int:
    with in_netns(netns):
        return open_tap_device(name)


def _interface_index(route: IPRoute, name: str) -> int:
    indices: list[int] = route.link_lookup(ifname=name)
    return indices[0]
