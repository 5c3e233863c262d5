"""Limits bandwidth with Linux traffic control: TBF for a link, HTB classes if destinations differ.

burst     at least one GSO frame (up to 64 KiB). Frames are limited to `MAX_GSO_FRAME_SECONDS` of the bandwidth, so that
          little is sent before the limit takes effect.
queue     `QUEUE_BYTES` (`QUEUE_FRAMES` frames for a class). This is more than senders enqueue, so nothing is
          dropped, as on a link with flow control.
window    a connection may have `TCP_WINDOW_SECONDS` plus one round trip of the receiver's bandwidth in flight.
          Otherwise a fast sender would fill the switch's queue for up to a second and delay the ACKs of the
          receiver's own traffic. A ring with one slow link then takes 10 to 20 % longer than expected.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from pyroute2 import IPRoute, NetlinkError

from geartrain.simulator.cluster.fault_schedule import LinkState
from geartrain.simulator.emulated.network_plan import (
    ETHERNET_HEADER_BYTES,
    TCP_IP_HEADER_BYTES,
    RateLimitedLinkDirection,
)

MAX_GSO_FRAME_SECONDS = 1e-3  # heuristic
QUEUE_BYTES = 32 << 20  # heuristic
TCP_WINDOW_SECONDS = 10e-3  # heuristic: longer than the scheduling delay on a busy host
MIN_TCP_WINDOW_BYTES = 65_536
QUEUE_FRAMES = 4000  # a device's transmit queue length (heuristic)
_MAX_GSO_BYTES = 65_536
_ROOT_QDISC_HANDLE = 0x10000
_ETHERTYPE_IPV4 = 0x0800


def gso_frame_bytes(bandwidth: float, mtu: int) -> int:
    """Return the segmentation offload (GSO) frame size for a link of `bandwidth` bytes/s: two packets to 64 KiB."""
    if math.isinf(bandwidth):
        return _MAX_GSO_BYTES
    return int(min(max(bandwidth * MAX_GSO_FRAME_SECONDS, 2 * mtu), _MAX_GSO_BYTES))


def token_bucket_bytes(bandwidth: float, mtu: int) -> int:
    """Return the token bucket size in bytes: one GSO frame with all packet headers, plus one MTU."""
    packets = math.ceil(gso_frame_bytes(bandwidth, mtu) / (mtu - TCP_IP_HEADER_BYTES))
    return gso_frame_bytes(bandwidth, mtu) + packets * (TCP_IP_HEADER_BYTES + ETHERNET_HEADER_BYTES) + mtu


def receive_buffer_bytes(bandwidth: float, delay: float) -> int:
    """Return the TCP receive buffer size for `bandwidth` bytes/s. The kernel uses half for data."""
    return max(round(2 * bandwidth * (TCP_WINDOW_SECONDS + 2 * delay)), MIN_TCP_WINDOW_BYTES)


def limit_bandwidth(
    route: IPRoute, device: int, paths: Sequence[RateLimitedLinkDirection], mtu: int, use_netem: bool
) -> None:
    """Limit a network interface's outgoing traffic to the bandwidths of `paths`.

    Args:
        use_netem: Whether netem adds the delays. A delayed path then gets its queue from `add_netem_delay`.
    """
    if len(paths) == 1 and not paths[0].destination_nodes:
        if math.isfinite(paths[0].bandwidth):
            bandwidth = round(paths[0].bandwidth)
            route.tc(
                "add",
                "tbf",
                device,
                handle=_ROOT_QDISC_HANDLE,
                rate=bandwidth,
                burst=token_bucket_bytes(bandwidth, mtu),
                limit=QUEUE_BYTES,
            )
        return
    route.tc("add", "htb", device, handle=_ROOT_QDISC_HANDLE, default=0)
    for index, path in enumerate(paths, 1):
        bandwidth = round(path.bandwidth)
        size = token_bucket_bytes(bandwidth, mtu)
        route.tc("add-class", "htb", device, handle=_ROOT_QDISC_HANDLE + index, parent=_ROOT_QDISC_HANDLE,
                 rate=bandwidth, ceil=bandwidth,
                 burst=size, cburst=size, quantum=mtu)  # fmt: skip
        if not (use_netem and path.latency > 0):
            route.tc(
                "add",
                "pfifo",
                device,
                handle=_leaf_qdisc_handle(index),
                parent=_ROOT_QDISC_HANDLE + index,
                limit=QUEUE_FRAMES,
            )
        for node in path.destination_nodes:
            keys = [f"{0x0A4D0000 | node << 8:#010x}/0xffffff00+16"]
            route.tc("add-filter", "u32", device, parent=_ROOT_QDISC_HANDLE, prio=1, protocol=_ETHERTYPE_IPV4,
                     target=_ROOT_QDISC_HANDLE + index, keys=keys)  # fmt: skip


def add_netem_delay(route: IPRoute, device: int, paths: Sequence[RateLimitedLinkDirection]) -> None:
    """Add latency to a network interface's outgoing traffic, with Linux netem queues under its rate limiters."""
    for index, path in enumerate(paths, 1):
        if path.latency > 0:
            parent_args = {"parent": _ROOT_QDISC_HANDLE + index} if math.isfinite(path.bandwidth) else {}
            delay_us = round(path.latency * 1e6)
            route.tc(
                "add", "netem", device, handle=_leaf_qdisc_handle(index), delay=delay_us, limit=1_000_000, **parent_args
            )


def apply_link_state(
    route: IPRoute,
    device: int,
    paths: Sequence[RateLimitedLinkDirection],
    index: int,
    mtu: int,
    state: LinkState,
    use_netem: bool,
) -> None:
    """Change the bandwidth of one outgoing path, or drop all its packets if the link is down.

    Args:
        index: Index of the path in `paths`.
        use_netem: Whether netem adds its delay, in which case netem drops the packets.
    """
    path = paths[index]
    single_path = len(paths) == 1 and not paths[0].destination_nodes
    bandwidth = round(
        min(path.bandwidth, state.bandwidth * (mtu + ETHERNET_HEADER_BYTES) / (mtu - TCP_IP_HEADER_BYTES))
    )
    if single_path:
        # The bucket keeps its size. A queued frame that is larger than the bucket would block the link.
        size = token_bucket_bytes(path.bandwidth, mtu)
        limit = 1 if state.down else QUEUE_BYTES
        route.tc("change", "tbf", device, handle=_ROOT_QDISC_HANDLE, rate=bandwidth, burst=size, limit=limit)
    else:
        size = token_bucket_bytes(bandwidth, mtu)
        route.tc("change-class", "htb", device, handle=_ROOT_QDISC_HANDLE + index + 1, parent=_ROOT_QDISC_HANDLE,
                 rate=bandwidth, ceil=bandwidth,
                 burst=size, cburst=size, quantum=mtu)  # fmt: skip
    if use_netem and path.latency > 0:
        netem_args = {"delay": round(path.latency * 1e6), "limit": 1_000_000, "loss": 100 if state.down else 0}
        route.tc(
            "change",
            "netem",
            device,
            handle=_leaf_qdisc_handle(index + 1),
            parent=_ROOT_QDISC_HANDLE + index + 1,
            **netem_args,
        )
    elif not single_path:
        limit = 0 if state.down else QUEUE_FRAMES
        route.tc(
            "change",
            "pfifo",
            device,
            handle=_leaf_qdisc_handle(index + 1),
            parent=_ROOT_QDISC_HANDLE + index + 1,
            limit=limit,
        )


def _leaf_qdisc_handle(index: int) -> int:
    """Return the Linux traffic control handle of the queue for an interface's `index`-th traffic class, from 1."""
    return (0x200 + index) << 16


def has_netem(route: IPRoute, device: int) -> bool:
    """Return whether the kernel supports netem, by briefly adding it to a device without a qdisc."""
    try:
        route.tc("add", "netem", device, handle=0x2000000, delay=1000)
    except NetlinkError:
        return False
    route.tc("del", "netem", device, handle=0x2000000)
    return True


def read_traffic_counters(
    route: IPRoute, device: int, paths: Sequence[RateLimitedLinkDirection]
) -> dict[str, tuple[int, int]]:
    """Return (bytes, packets) sent through a network interface's rate limiters, by link, including all headers."""
    if len(paths) == 1 and not paths[0].destination_nodes:
        counts = [
            _byte_and_packet_counts(q)
            for q in route.get_qdiscs()
            if q["index"] == device and q["handle"] == _ROOT_QDISC_HANDLE
        ]
        return {paths[0].link: counts[0]} if counts and paths[0].link else {}
    classes = {entry["handle"]: _byte_and_packet_counts(entry) for entry in route.get_classes(device)}
    return {path.link: classes.get(_ROOT_QDISC_HANDLE + index, (0, 0)) for index, path in enumerate(paths, 1)}


def _byte_and_packet_counts(entry: Any) -> tuple[int, int]:
    stats = entry.get_attr("TCA_STATS2")
    basic = stats.get_attr("TCA_STATS_BASIC") if stats is not None else None
    return (int(basic["bytes"]), int(basic["packets"])) if basic is not None else (0, 0)
